//! The mathematical functions and percentiles that SQLite documents, but includes only with options for its compiler.
//! `cargo install` passes no such options.
//!
//! A compiled query gives these functions only numbers and `NULL`. SQLite turns a result that is not a number into
//! `NULL`.

use super::value::Value;
use rusqlite::functions::{Aggregate, Context, FunctionFlags, WindowAggregate};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Error, Result};

type Unary = (&'static str, fn(f64) -> f64);
type Binary = (&'static str, fn(f64, f64) -> f64);

/// These return an integer as it is.
const ROUNDING: [Unary; 4] =
    [("ceil", f64::ceil), ("ceiling", f64::ceil), ("floor", f64::floor), ("trunc", f64::trunc)];
const UNARY: [Unary; 20] = [
    ("acos", f64::acos),
    ("acosh", f64::acosh),
    ("asin", f64::asin),
    ("asinh", f64::asinh),
    ("atan", f64::atan),
    ("atanh", f64::atanh),
    ("cos", f64::cos),
    ("cosh", f64::cosh),
    ("degrees", f64::to_degrees),
    ("exp", f64::exp),
    ("ln", |x| positive(x).ln()),
    ("log", |x| positive(x).log10()),
    ("log10", |x| positive(x).log10()),
    ("log2", |x| positive(x).log2()),
    ("radians", f64::to_radians),
    ("sin", f64::sin),
    ("sinh", f64::sinh),
    ("sqrt", f64::sqrt),
    ("tan", f64::tan),
    ("tanh", f64::tanh),
];
const BINARY: [Binary; 5] = [
    ("atan2", f64::atan2),
    ("log", |base, x| if base == 1.0 { f64::NAN } else { positive(x).log(positive(base)) }),
    ("mod", |x, y| x % y),
    ("pow", f64::powf),
    ("power", f64::powf),
];
const PERCENTILES: [Percentile; 4] = [
    Percentile { name: "median", scale: None, interpolates: true },
    Percentile { name: "percentile", scale: Some(100.0), interpolates: true },
    Percentile { name: "percentile_cont", scale: Some(1.0), interpolates: true },
    Percentile { name: "percentile_disc", scale: Some(1.0), interpolates: false },
];

fn positive(x: f64) -> f64 {
    if x > 0.0 { x } else { f64::NAN }
}

fn number(call: &Context<'_>, index: usize) -> Option<f64> {
    match call.get_raw(index) {
        ValueRef::Integer(integer) => Some(integer as f64),
        ValueRef::Real(real) => Some(real),
        _ => None,
    }
}

/// Adds the functions to a database.
///
/// # Errors
/// Fails if SQLite is out of memory.
pub fn register(database: &Connection, pure: FunctionFlags) -> Result<()> {
    database.create_scalar_function("pi", 0, pure, |_| Ok(std::f64::consts::PI))?;
    for (name, round) in ROUNDING {
        database.create_scalar_function(name, 1, pure, move |call| match call.get_raw(0) {
            ValueRef::Integer(integer) => Ok(Value::Integer(integer)),
            _ => Ok(number(call, 0).map_or(Value::Null, |x| Value::Real(round(x)))),
        })?;
    }
    for (name, function) in UNARY {
        database.create_scalar_function(name, 1, pure, move |call| Ok(number(call, 0).map(function)))?;
    }
    for (name, function) in BINARY {
        database.create_scalar_function(name, 2, pure, move |call| {
            Ok(number(call, 0).zip(number(call, 1)).map(|(x, y)| function(x, y)))
        })?;
    }
    let add = |it: Percentile| database.create_window_function(it.name, 1 + i32::from(it.scale.is_some()), pure, it);
    PERCENTILES.into_iter().try_for_each(add)
}

struct Percentile {
    name: &'static str,
    /// The second argument that selects the highest value. The median has none.
    scale: Option<f64>,
    interpolates: bool,
}

struct Values {
    fraction: f64,
    all: Vec<f64>,
    /// How many of the first values are in order.
    sorted: usize,
}

impl Values {
    fn sort(&mut self) {
        // A sliding window adds one value at a time.
        if self.sorted + 1 == self.all.len() {
            let place = self.all[..self.sorted].partition_point(|it| it.total_cmp(&self.all[self.sorted]).is_le());
            self.all[place..].rotate_right(1);
        } else if self.sorted < self.all.len() {
            self.all.sort_by(f64::total_cmp);
        }
        self.sorted = self.all.len();
    }
}

impl Percentile {
    fn error(&self, problem: &str) -> Error {
        Error::UserFunctionError(format!("{}() {problem}", self.name).into())
    }

    fn fraction(&self, call: &Context<'_>) -> Result<f64> {
        let Some(scale) = self.scale else { return Ok(0.5) };
        let fraction = number(call, 1).map(|it| it / scale).filter(|it| (0.0..=1.0).contains(it));
        fraction.ok_or_else(|| self.error(&format!("needs a second argument between 0 and {scale}")))
    }
}

impl Aggregate<Values, Option<f64>> for Percentile {
    fn init(&self, call: &mut Context<'_>) -> Result<Values> {
        Ok(Values { fraction: self.fraction(call)?, all: Vec::new(), sorted: 0 })
    }

    fn step(&self, call: &mut Context<'_>, values: &mut Values) -> Result<()> {
        if (self.fraction(call)? - values.fraction).abs() > 0.001 {
            return Err(self.error("needs the same second argument in every row"));
        }
        if number(call, 0).is_some_and(f64::is_infinite) {
            return Err(self.error("needs finite numbers"));
        }
        values.all.extend(number(call, 0));
        Ok(())
    }

    fn finalize(&self, _: &mut Context<'_>, mut values: Option<Values>) -> Result<Option<f64>> {
        self.value(values.as_mut())
    }
}

impl WindowAggregate<Values, Option<f64>> for Percentile {
    fn value(&self, values: Option<&mut Values>) -> Result<Option<f64>> {
        let Some(values) = values.filter(|values| !values.all.is_empty()) else { return Ok(None) };
        values.sort();
        let Values { fraction, all, .. } = values;
        let position = *fraction * (all.len() - 1) as f64;
        let (below, above) = (all[position as usize], all[position.ceil() as usize]);
        Ok(Some(if self.interpolates { below + (above - below) * position.fract() } else { below }))
    }

    fn inverse(&self, call: &mut Context<'_>, values: &mut Values) -> Result<()> {
        values.sort();
        if let Some(index) = number(call, 0).and_then(|old| values.all.binary_search_by(|it| it.total_cmp(&old)).ok()) {
            values.all.remove(index);
            values.sorted -= 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;
    use rusqlite::functions::FunctionFlags;

    fn answer(query: &str) -> Result<String, String> {
        let database = Connection::open_in_memory().unwrap();
        super::register(&database, FunctionFlags::SQLITE_UTF8).unwrap();
        let query = format!("WITH t(x) AS (VALUES (4), (1), (NULL), (10), (2)) SELECT {query}");
        database.query_row(&query, [], |row| row.get(0)).map_err(|error| error.to_string())
    }

    #[test]
    fn results_are_those_that_sqlite_documents() {
        let scalars = "sqrt(16), sqrt(-1), ceil(3), ceil(2.5), trunc(-2.5), ln(0), log(100), log(2, 8), log(1, 8), \
                       mod(-7, 4), mod(1, 0), pow(2, 10), degrees(pi()), exp(NULL)";
        let expected = "[4.0,null,3,3.0,-2.0,null,2.0,3.0,null,-3.0,null,1024.0,180.0,null]";
        assert_eq!(answer(&format!("json_array({scalars})")).unwrap(), expected);
        let totals = "median(x), percentile(x, 100), percentile_cont(x, 0.25), percentile_disc(x, 0.5), median(NULL)";
        assert_eq!(answer(&format!("json_array({totals}) FROM t")).unwrap(), "[3.0,10.0,1.75,2.0,null]");
        let moving = "json_group_array(m) FROM (SELECT median(x) OVER (ORDER BY x ROWS 1 PRECEDING) AS m FROM t)";
        assert_eq!(answer(moving).unwrap(), "[null,1.0,1.5,3.0,7.0]");
        let unordered = moving.replace("ORDER BY x ROWS 1", "ROWS 2");
        assert_eq!(answer(&unordered).unwrap(), "[4.0,2.5,2.5,5.5,6.0]");
        assert!(answer("percentile(x, 101) FROM t").unwrap_err().contains("between 0 and 100"));
        assert!(answer("percentile(1, x) FROM t WHERE x").unwrap_err().contains("the same second argument"));
    }
}
