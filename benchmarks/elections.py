"""Plot the results of `primacy compare` for the manual. Needs `pip install matplotlib`.

Usage: python benchmarks/elections.py docs/images/elections.png
"""

import sys

from matplotlib.figure import Figure

from primacy.sim.lab.comparison import ALGORITHMS, compare
from primacy.sim.lab.detectors import EXTRA_DELAYS_S, compare_detectors

SIZES, SEEDS = [3, 5, 9, 33], 5


def plot_elections(axes, rows, scenario, field, title):
    for algorithm, marker in zip(ALGORITHMS, "ox^s", strict=True):
        values = [
            getattr(r, field) for r in rows if (r.algorithm, r.scenario) == (algorithm, scenario)
        ]
        axes.plot(SIZES, values, marker=marker, label=algorithm)
    axes.set(title=title, xlabel="nodes", xticks=SIZES, ylim=(0, None))
    axes.legend()


def plot_detectors(axes, rows, field, title):
    values = {}
    for row in rows:
        values.setdefault(row.detector, []).append(getattr(row, field))
    for offset, (detector, heights) in enumerate(values.items(), -1):
        places = [place + offset * 0.28 for place in range(len(heights))]
        axes.bar_label(axes.bar(places, heights, 0.28, label=detector), fmt="%.3g", fontsize=8)
    axes.set_xticks(range(len(EXTRA_DELAYS_S)), EXTRA_DELAYS_S)
    axes.set(title=title, ymargin=0.25)
    axes.legend(ncols=3, loc="upper center")


def main(path):
    elections, detectors = list(compare(SIZES, SEEDS)), list(compare_detectors(SEEDS))
    figure = Figure(figsize=(10, 7), layout="constrained")
    a, b, c, d = figure.subplots(2, 2).flat
    plot_elections(a, elections, "crash", "messages", "Messages after the leader crashes")
    plot_elections(b, elections, "partition", "time_to_leader_s", "Seconds to elect in a partition")
    plot_detectors(c, detectors, "false_alarms_per_hour", "False alarms per hour")
    plot_detectors(d, detectors, "time_to_detect_s", "Seconds to detect a crash")
    figure.savefig(path)


if __name__ == "__main__":
    main(sys.argv[1])
