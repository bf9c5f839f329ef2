"""Draws the figures of the compression experiment from notebooks/recorded/compression.

    python docs/figures/compression.py [--data DIRECTORY] [--out DIRECTORY]

The data are the table.csv, curves.csv and merges.csv that `moe-fragment sweep compression` writes.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from pathlib import Path

import matplotlib as mpl
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from moe_fragment.viz.render import palette

HERE = Path(__file__).parent
DATA = HERE.parents[1] / "notebooks" / "recorded" / "compression"
VIOLET, TEAL, OCHRE, BLUE, BROWN, GREEN = map(palette.run, range(6))
INK, GREY = palette.INK, palette.GREY
STRATEGIES = {
    "allreduce": ("all-reduce", INK, "s"),
    "butterfly": ("butterfly", GREY, "D"),
    "local_sgd": ("local SGD", BLUE, "o"),
    "diloco": ("DiLoCo", OCHRE, "^"),
    "streaming_diloco": ("streaming DiLoCo", GREEN, "v"),
    "teleport": ("guarded local SGD", VIOLET, "X"),
}
LOSS = "evaluation loss (nats per byte)"


class Data:
    """The three result tables of the compression sweep."""

    def __init__(self, folder: Path) -> None:
        self.table = pd.read_csv(folder / "table.csv")
        self.curves = pd.read_csv(folder / "curves.csv")
        self.merges = pd.read_csv(folder / "merges.csv")
        complete = self.table[self.table["status"] == "complete"]
        first = complete.groupby("run", sort=False).first()
        losses = complete.groupby("run", sort=False)["eval_loss"]
        self.runs = first.assign(
            loss=losses.mean(), low=losses.min(), high=losses.max(), seeds=losses.count()
        )
        """One row per run: `loss` is the mean over seeds, `low` and `high` their range."""


NAMED = (
    "sparseloco",
    "sparseloco-15",
    "streaming_fp4",
    "local_sgd-300",
    "local-top1.6",
    "local-top1.6-ef",
    "allreduce-sign-ef",
    "diloco-4",
    "sign-ef",
)


def by_ratio(data: Data, figure: Figure) -> None:
    """Plot loss against trunk compression ratio for the runs with replicated experts."""
    axes = figure.subplots()
    local = data.runs[(data.runs["placement.policy"] == "replicated") & ~data.runs.index.str.startswith("lr")]
    _reference(axes, data)
    for name, (label, colour, marker) in STRATEGIES.items():
        for coded, face in ((False, colour), (True, "white")):
            chosen = local[(local["sync.strategy"] == name) & (local["sync.codec"].notna() == coded)]
            if len(chosen):
                caption = f"{label}, with a codec" if coded else label
                _points(axes, chosen, "compression", colour=colour, marker=marker, label=caption, face=face)
    for run in NAMED:
        side = "right" if run == "sign-ef" else "left"  # avoids the neighbouring label
        _name(axes, run, local.loc[run, "compression"], local.loc[run, "loss"], side)
    _logarithmic(axes)
    axes.set_xlabel("trunk traffic reduction relative to fp32 all-reduce")
    axes.set_ylabel(LOSS)
    axes.legend(fontsize=8, loc="upper left")


def by_round(data: Data, figure: Figure) -> None:
    """Plot loss and replica distance against the sync interval H."""
    loss, distance = figure.subplots(1, 2)
    _reference(loss, data)
    plain = data.runs[data.runs["sync.codec"].isna() & ~data.runs.index.str.contains("^lr|-lr|-m0|tokens")]
    for name in ("local_sgd", "diloco", "streaming_diloco"):
        label, colour, marker = STRATEGIES[name]
        for where, style in (("replicated", "-"), ("even", "--")):
            chosen = plain[(plain["sync.strategy"] == name) & (plain["placement.policy"] == where)]
            if not len(chosen):
                continue
            caption = label if where == "replicated" else f"{label}, experts pinned"
            _by_h(loss, chosen, "loss", colour=colour, marker=marker, label=caption, style=style)
            merges = data.merges[data.merges["run"].isin(chosen.index) & (data.merges["seed"] == 0)]
            largest = merges.groupby("run")["trunk_distance"].max().reindex(chosen.index)
            _by_h(
                distance,
                chosen.assign(largest=largest),
                "largest",
                colour=colour,
                marker=marker,
                label=caption,
                style=style,
            )
    loss.set_ylabel(LOSS)
    distance.set_ylabel("maximum relative replica distance")
    for axes in (loss, distance):
        axes.legend(fontsize=8)


def _by_h(
    axes: Axes, runs: pd.DataFrame, y: str, *, colour: str, marker: str, label: str, style: str
) -> None:
    runs = runs.sort_values("sync.every")
    spread = [runs["loss"] - runs["low"], runs["high"] - runs["loss"]] if y == "loss" else None
    axes.errorbar(
        runs["sync.every"],
        runs[y],
        yerr=spread,
        color=colour,
        marker=marker,
        linestyle=style,
        label=label,
        capsize=3,
    )
    axes.set_xscale("log", base=2)
    axes.set_xticks([4, 16, 64, 150, 300], ["4", "16", "64", "150", "300"])
    axes.minorticks_off()
    axes.set_xlabel("sync interval H (steps)")


CODECS = {
    "int8": "int8",
    "int4": "int4",
    "fp4": "fp4",
    "int2": "int2",
    "sigma2": "sigma, 2 bits",
    "sign": "sign",
    "top25": "top 25 %",
    "top6": "top 6.2 %",
    "top1.6": "top 1.6 %",
}


def codecs(data: Data, figure: Figure) -> None:
    """Plot each codec's compression error and final loss under local SGD and DiLoCo at H = 16."""
    error, *losses = figure.subplots(1, 3, sharey=True, width_ratios=(1, 1.2, 1.2))
    base = data.runs.loc["local_sgd-16"]
    names = []
    for row, (codec, caption) in enumerate(CODECS.items()):
        runs = {f"{codec}{end}": FEEDBACK[has] for end, has in ENDS.items()}
        sent = [
            data.runs.loc[f"local-{run}", "trunk_bytes"] for run in runs if f"local-{run}" in data.runs.index
        ]
        names.append(f"{caption}  ({base['trunk_bytes'] / sent[0]:.0f}x)")
        for run, (colour, marker, _, shift) in runs.items():
            if f"local-{run}" in data.runs.index:
                codec_error = data.runs.loc[f"local-{run}", "codec_error"]
                error.scatter(codec_error, row + shift, color=colour, marker=marker, s=22)
            for axes, start in zip(losses, ("local-", ""), strict=True):
                seeds = data.table.loc[data.table["run"] == start + run, "eval_loss"]
                axes.scatter(seeds, [row + shift] * len(seeds), color=colour, marker=marker, s=22)
    for axes, plain, title in zip(
        losses, ("local_sgd-16", "diloco-16"), ("local SGD", "DiLoCo"), strict=True
    ):
        selected = data.runs.loc[plain]
        axes.axvspan(
            selected["low"], selected["high"], color=GREY, alpha=0.25, linewidth=0, label="no codec, 3 seeds"
        )
        axes.axvline(first_seed(data, plain), color=GREY, label="no codec, seed 0")
        axes.set_title(f"{title}, H 16", fontsize=9)
        axes.set_xlabel(LOSS)
    far = first_seed(data, "local-top1.6")
    losses[0].set_xlim(2.03, 2.36)
    losses[0].annotate(
        f"{far:.2f} \N{RIGHTWARDS ARROW}",
        (2.355, len(names) - 1 + FEEDBACK[False][3]),
        color=BLUE,
        ha="right",
        va="center",
    )
    for colour, marker, caption, _ in FEEDBACK.values():
        error.scatter([], [], color=colour, marker=marker, label=caption)
    for axes in (error, *losses):
        axes.grid(axis="y", alpha=0.3)
    error.set_yticks(range(len(names)), names)
    error.invert_yaxis()
    error.set_xlabel("relative compression error")
    error.legend(fontsize=8)
    losses[0].legend(fontsize=8)


def residual(data: Data, figure: Figure) -> None:
    """Plot the error-feedback residual after each outer step of local SGD at H = 16."""
    axes = figure.subplots()
    colours = (BLUE, TEAL, OCHRE, GREEN, VIOLET, BROWN)
    for codec, colour in zip(("int2", "sigma2", "sign", "top25", "top6", "top1.6"), colours, strict=True):
        merges = data.merges[data.merges["run"] == f"local-{codec}-ef"]
        axes.plot(merges["step"], merges["error_feedback_norm"], color=colour, label=CODECS[codec])
    axes.axhline(1.0, color=GREY, linestyle=":")
    axes.set_yscale("log")
    axes.yaxis.set_major_formatter("{x:g}")
    axes.set_xlabel("step")
    axes.set_ylabel("error-feedback residual,\nrelative to the update")
    axes.legend(fontsize=8, ncols=2)


ENDS = {"": False, "-ef0": False, "-ef": True}
"""Whether a run uses error feedback, by the suffix of its name."""
FEEDBACK = {
    False: (BLUE, "o", "without error feedback", -0.12),
    True: (BROWN, "D", "with (decay .95)", 0.12),
}
"""Colour, marker, legend label and vertical offset for runs without and with error feedback."""


def first_seed(data: Data, run: str) -> float:
    """Return a run's loss for seed 0, which shares its initial weights and data with the single-seed runs."""
    rows = data.table[(data.table["run"] == run) & (data.table["seed"] == 0)]
    return float(rows["eval_loss"].iloc[0])


CURVES = {
    "allreduce": ("all-reduce fp32", INK, "-"),
    "allreduce-int8": ("all-reduce int8", GREY, "-"),
    "local_sgd-16": ("local SGD, H 16", BLUE, "-"),
    "diloco-16": ("DiLoCo, H 16", OCHRE, "-"),
    "local-int4": ("local SGD, H 16, int4", BLUE, "--"),
    "streaming-16": ("streaming DiLoCo, H 16", GREEN, "-"),
    "local-sign-ef0": ("local SGD, H 16, sign", BROWN, "--"),
}


def curves(data: Data, figure: Figure) -> None:
    """Plot loss against bytes sent and against training time over the emulated link."""
    sent, seconds = figure.subplots(1, 2, sharey=True)
    for run, (label, colour, style) in CURVES.items():
        curve = data.curves[(data.curves["run"] == run) & (data.curves["seed"] == 0)]
        for axes, column, scale in ((sent, "wan_bytes", 1e6), (seconds, "seconds", 1)):
            axes.plot(
                curve[column] / scale,
                curve["eval_loss"],
                color=colour,
                linestyle=style,
                marker=".",
                label=label,
            )
    _logarithmic(sent)
    sent.set_xlabel("cumulative WAN traffic (MB, both clusters)")
    seconds.set_xlabel("training time (s; emulated link, two cores)")
    sent.set_ylabel(LOSS)
    seconds.legend(fontsize=8)


def teleport(data: Data, figure: Figure) -> None:
    """Plot replica distance, the divergence guard's decisions and final loss for guarded local SGD."""
    distance, loss = figure.subplots(1, 2, width_ratios=(1.3, 1))
    for every, colour in {"16": TEAL, "64": BLUE, "150": VIOLET, "300": BROWN}.items():
        rows = data.merges[data.merges["run"] == f"pinned-teleport-{every}"]
        distance.plot(rows["step"], rows["trunk_distance"], color=colour, label=f"initial H {every}")
        for refused, marker, size in ((False, "o", 18), (True, "X", 60)):
            chosen = rows[rows["refused"] == refused]
            distance.scatter(chosen["step"], chosen["trunk_distance"], color=colour, marker=marker, s=size)
    for bound, caption in ((0.1, "warn"), (0.45, "refuse")):
        distance.axhline(bound, color=GREY, linestyle=":", linewidth=1)
        where = {"xycoords": ("axes fraction", "data"), "textcoords": "offset points"}
        distance.annotate(caption, (0.02, bound), xytext=(0, 3), fontsize=8, color=GREY, **where)
    distance.set_xlabel("step")
    distance.set_ylabel("trunk replica distance before sync")
    distance.set_title("pinned experts (cross: outer step refused)", fontsize=9)
    distance.legend(fontsize=8)
    _reference(loss, data)
    for start, style, where in (("", "-", "replicated"), ("pinned-", "--", "pinned")):
        for name in ("local_sgd", "teleport"):
            label, colour, marker = STRATEGIES[name]
            selected = data.runs[data.runs.index.str.fullmatch(rf"{start}{name}-\d+")]
            _by_h(
                loss,
                selected,
                "loss",
                colour=colour,
                marker=marker,
                label=f"{label}, {where} experts",
                style=style,
            )
    loss.set_ylabel(LOSS)
    loss.legend(fontsize=8)


def _logarithmic(axes: Axes) -> None:
    axes.set_xscale("log")
    axes.xaxis.set_major_formatter("{x:g}")


def _reference(axes: Axes, data: Data) -> None:
    base = data.runs.loc["allreduce"]
    axes.axhspan(base["low"], base["high"], color=INK, alpha=0.15, linewidth=0)
    axes.axhline(base["loss"], color=INK, linewidth=0.8, linestyle="--")


def _points(
    axes: Axes,
    runs: pd.DataFrame,
    x: str,
    *,
    colour: str,
    marker: str,
    label: str,
    face: str | None = None,
) -> None:
    spread = [runs["loss"] - runs["low"], runs["high"] - runs["loss"]]
    axes.errorbar(
        runs[x],
        runs["loss"],
        yerr=spread,
        color=colour,
        marker=marker,
        linestyle="",
        label=label,
        markerfacecolor=face or colour,
        capsize=3,
    )


def _name(axes: Axes, text: str, x: float, y: float, side: str) -> None:
    offset = (6 if side == "left" else -6, 4)
    axes.annotate(text, (x, y), xytext=offset, ha=side, textcoords="offset points", fontsize=8)


FIGURES: dict[str, tuple[Callable[[Data, Figure], None], tuple[float, float]]] = {
    "loss-by-ratio": (by_ratio, (8, 4.8)),
    "loss-by-round": (by_round, (9.5, 4)),
    "codecs": (codecs, (9.5, 4.4)),
    "owed": (residual, (6.5, 3.4)),
    "curves": (curves, (9.5, 4.2)),
    "teleport": (teleport, (9.5, 4.2)),
}


def draw(data_folder: Path, out: Path) -> list[Path]:
    """Draw all figures and return their paths."""
    mpl.use("agg")
    mpl.rcParams.update(
        {
            "axes.spines.top": False,
            "axes.spines.right": False,
            "font.size": 9,
            "legend.handlelength": 3,
            "svg.hashsalt": "moe",
        }
    )
    data = Data(data_folder)
    out.mkdir(parents=True, exist_ok=True)
    written = []
    for name, (plot, size) in FIGURES.items():
        figure = Figure(figsize=size, layout="constrained", dpi=110)
        plot(data, figure)
        written.append(out / f"{name}.png")
        figure.savefig(written[-1], metadata={"Software": None})
    return written


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--data", type=Path, default=DATA, help="directory with the three CSV files")
    parser.add_argument("--out", type=Path, default=HERE, help="output directory")
    options = parser.parse_args()
    draw(options.data, options.out)


if __name__ == "__main__":
    main()
