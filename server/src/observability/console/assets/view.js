// Elements, number formats and charts. Text from the server is only ever inserted as text nodes.

/** Creates an element with classes and children, which are nodes or text. */
export function element(tag, classes, ...children) {
  const node = document.createElement(tag);
  node.className = classes;
  node.append(...children);
  return node;
}

/** Replaces the children of an element. Unchanged content stays, so that a selection in it survives. */
export function fill(id, children) {
  const target = document.getElementById(id);
  const fresh = target.cloneNode();
  fresh.append(...children);
  if (!fresh.isEqualNode(target)) target.replaceChildren(...fresh.childNodes);
}

/** Returns one entry of a description list. */
export const fact = (name, value, classes = "") =>
  element("div", classes, element("dt", "", name), element("dd", "", value));

const digits = (value) => value.toLocaleString("en-US", { maximumSignificantDigits: 3 });
export const count = (value) => Math.round(value).toLocaleString("en-US");
export const compact = (value) => value.toLocaleString("en-US", { notation: "compact", maximumSignificantDigits: 3 });

export function bytes(value) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, value)) / 10));
  return `${digits(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function duration(ms) {
  const units = [[86400e3, "d"], [3600e3, "h"], [60e3, "min"], [1e3, "s"], [1, "ms"]];
  const [size, unit] = units.find(([size]) => ms >= size) ?? (ms > 0 ? [1e-3, "µs"] : [1, "ms"]);
  return `${digits(ms / size)} ${unit}`;
}

function shape(tag, attributes, ...children) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}

/**
 * Draws lines over time. Each sample has a `time` in milliseconds and a value for each series; an undefined value
 * leaves a gap. `series` maps names to color classes.
 */
export function chart(id, samples, series, format) {
  const target = document.getElementById(id);
  const [left, right, top, bottom] = [52, target.clientWidth - 4, 8, 120];
  const now = samples.at(-1).time;
  const span = Math.max(30e3, now - samples[0].time);
  const highest = Math.max(0, ...samples.flatMap((sample) => Object.keys(series).map((name) => sample[name] ?? 0)));
  const magnitude = 10 ** Math.floor(Math.log10(highest || 1));
  const ceiling = magnitude * [1, 2, 4, 6, 10].find((step) => step * magnitude >= highest);
  const x = (time) => right - ((right - left) * (now - time)) / span;
  const y = (value) => bottom - ((bottom - top) * value) / ceiling;
  const label = (text, x, y, anchor) => shape("text", { x, y, "text-anchor": anchor }, text);
  const grid = [0, ceiling / 2, ceiling].flatMap((value) => [
    shape("line", { x1: left, x2: right, y1: y(value), y2: y(value) }),
    label(format(value), left - 8, y(value) + 4, "end"),
  ]);
  const times = [label(`${count(span / 1e3)} s ago`, left, 136, "start"), label("now", right, 136, "end")];
  const lines = Object.entries(series).map(([name, color]) => {
    const steps = samples.map((sample, index) => {
      if (sample[name] === undefined) return "";
      const point = `${x(sample.time).toFixed(1)} ${y(sample[name]).toFixed(1)}`;
      return samples[index - 1]?.[name] === undefined ? `M${point}h0` : `L${point}`;
    });
    return shape("path", { class: color, d: steps.join(""), "data-series": name });
  });
  const latest = (name) => (samples.at(-1)[name] === undefined ? "–" : format(samples.at(-1)[name]));
  const legend = Object.entries(series).map(([name, color]) => fact(name, latest(name), color));
  fill(id, [element("dl", "", ...legend), shape("svg", { "aria-hidden": true }, ...grid, ...times, ...lines)]);
}
