"""Reads limits.toml, and compares this machine with the platform that is recorded there."""

import os
import platform
import re
import tomllib
from pathlib import Path

from callgrind import MeasurementError, run
from workloads import WORKLOADS

PATH = Path(__file__).with_name("limits.toml")


def load():
    """Returns the recorded platform, and for each workload the most of each event that one request may cost."""
    recorded = tomllib.loads(PATH.read_text())
    if recorded["limits"].keys() != WORKLOADS.keys():
        raise MeasurementError(f"{PATH.name} must have a limit for each of {', '.join(WORKLOADS)}, and no others")
    return recorded["platform"], recorded["limits"]


def current_platform():
    """Returns what the counts depend on, apart from the source code."""
    # Libraries choose their routines by the features of Valgrind's virtual CPU, which has fewer than the real one.
    features = re.search(r"Arch and hwcaps: .*, (\S+)", run("valgrind", "--tool=none", "--verbose", "true"))
    return {
        "rustc": run("rustc", "--version").split()[1],
        "cc": run("cc", "--version").splitlines()[0],
        "glibc": platform.libc_ver()[1],
        "valgrind": run("valgrind", "--version").strip().removeprefix("valgrind-"),
        "cpu_features": features[1] if features else "unknown",
    }


def are_enforced(recorded_platform):
    """Returns whether a count above its limit is a failure, and prints how this machine differs from the record."""
    differences = {key: value for key, value in current_platform().items() if value != recorded_platform.get(key)}
    if not differences:
        return True
    print(f"This platform differs from the one in {PATH.name}:")
    for key, value in differences.items():
        print(f'  {key} = "{value}", not "{recorded_platform.get(key)}"')
    # .ci/run sets the second variable.
    is_ci = os.environ.get("CI", "").lower() not in ("", "0", "false") or "SKINK_CI_STAGES" in os.environ
    print("The limits apply anyway, because this is CI.\n" if is_ci else "The counts are only reported.\n")
    return is_ci
