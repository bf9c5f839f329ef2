"""What clusters cost that talk through a bucket: requests, bytes and money of a DiLoCo round, and of an hour of
silence.

Two clusters train the demo's model over a server on this machine that speaks S3 and counts. A round is the difference
between a run and one with fewer rounds. Requests depend on how long clusters wait, as they look for answers meanwhile:
here steps take a moment. Prices are those of S3 Standard in us-east-1; deleting costs nothing.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

import yaml

from benchmarks import fleet
from moe_fragment.coordination import Lead, Member
from moe_fragment.launch import launch
from moe_fragment.observe import RunLog
from moe_fragment.settings.fabric import FabricConfig
from tests.s3 import BUCKET, S3, s3

NAMES = fleet.NAMES[:2]
EVERY, FEW, MANY = 5, 2, 10
"""Steps of a round, and rounds of the two runs."""
SILENCE_S = 120.0
CODECS = ("none", "int8")
DOLLARS = {"LIST": 5e-6, "PUT": 5e-6, "GET": 4e-7, "DELETE": 0.0}
"""Of a request."""
DOLLARS_OUT = 0.09e-9
"""Of a byte that leaves the provider."""
COLUMNS = {
    "codec": "{what}",
    "written, MB": "{written_mb:.2f}",
    "read, MB": "{read_mb:.2f}",
    "PUT": "{PUT:.0f}",
    "GET": "{GET:.0f}",
    "LIST": "{LIST:.0f}",
    "requests, $": "{dollars:.5f}",
    "reading from outside, $": "{out_dollars:.5f}",
    "the merge, s": "{merge_s}",
}


def counted(server: S3) -> Counter[str]:
    """What the server has done so far."""
    return server.requests + Counter(written=server.received_bytes, read=server.sent_bytes)


def row(what: str, counts: Counter[str], share: float, merge_s: str = "") -> dict[str, Any]:
    """A share of what was counted, and its price."""
    each = {kind: counts[kind] * share for kind in (*DOLLARS, "written", "read")}
    return {
        **each,
        "what": what,
        "written_mb": each["written"] / 1e6,
        "read_mb": each["read"] / 1e6,
        "dollars": sum(each[kind] * price for kind, price in DOLLARS.items()),
        "out_dollars": each["read"] * DOLLARS_OUT,
        "merge_s": merge_s,
    }


def trained(server: S3, home: Path, codec: str, rounds: int) -> tuple[Counter[str], float]:
    """What a run of so many rounds asks of the server, and how long its merges take (median)."""
    recipe = yaml.safe_load((fleet.ROOT / "recipes" / "demo.yaml").read_text())
    recipe |= {
        "name": f"{codec}-{rounds}",
        "out": str(home),
        "topology": {
            "clusters": [{"name": name, "processes": 1} for name in NAMES],
            "links": [
                {"between": [*NAMES], "bandwidth": "1 Gbit/s", "rtt": "10 ms"}
            ],  # as topologies need one
        },
        "deepspeed": str(fleet.ROOT / "ds_configs" / "zero1-fp32.json"),
        "sync": {"strategy": "diloco", "every": EVERY, "codec": codec},
        "experts": {"exchange": "local"},
        "placement": {"policy": "replicated"},
        "fabric": {"through": f"s3://{BUCKET}"},
    }
    recipe["data"] = {"sequence_length": 64}
    recipe["train"] |= {
        "steps": rounds * EVERY,
        "global_batch_size": 4,
        "eval_every": 0,
        "checkpoint_every": 0,
    }
    path = home / f"{recipe['name']}.yaml"
    path.write_text(yaml.safe_dump(recipe))
    before = counted(server)
    steps = RunLog(launch(path, [], quiet=True)["run_dir"]).steps
    merges = steps[(steps["step"] % EVERY == 0) & (steps["step"] > EVERY)]
    return counted(server) - before, float(merges["sync_s"].median())


def silent(server: S3) -> Counter[str]:
    """What two clusters ask of the server while they have nothing to say."""
    heartbeat_s = FabricConfig(through=f"s3://{BUCKET}").heartbeat_timeout_s
    members = []
    for name in NAMES:
        lead = Lead(f"s3://{BUCKET}/silence", clusters=len(NAMES), heartbeat_timeout_s=heartbeat_s)
        member = Member(
            lead,
            cluster=name,
            names=NAMES,
            rail=0,
            rails=1,
            life=name,
            door=lead.office.address,
            heartbeat_timeout_s=heartbeat_s,
            patience_s=heartbeat_s,
            gone=lambda *_: None,
        )
        members.append((lead, member))
    time.sleep(heartbeat_s / 2)  # until they look as seldom as they ever do
    before = counted(server)
    time.sleep(SILENCE_S)
    found = counted(server) - before
    for lead, member in members:
        member.leave()
        lead.close()
    return found


def main() -> None:
    """Entry point."""
    options = fleet.command_line("through", __doc__).parse_args()
    rows = []
    with (
        tempfile.TemporaryDirectory(prefix="through-") as home,
        s3(lambda name, value: os.environ.update({name: value})) as server,
    ):
        for codec in CODECS:
            few, _ = trained(server, Path(home), codec, FEW)
            many, merge_s = trained(server, Path(home), codec, MANY)
            rows.append(row(codec, many - few, 1 / (MANY - FEW), f"{merge_s:.1f}"))
        rows.append(row("an hour of silence", silent(server), 3600 / SILENCE_S))
    fleet.answer("through", {"rounds": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
