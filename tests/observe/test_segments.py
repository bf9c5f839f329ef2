"""The log of a run whose cluster list changes."""

from __future__ import annotations

from pathlib import Path

from moe_fragment.observe import RunLog, RunWriter
from moe_fragment.observe.follow import Follower


def write(run: Path, clusters: str, after: int, last: int, writers: str = "") -> None:
    """Log steps in which every figure about a peer is the code of its one-letter name."""
    for name in writers or clusters:
        with RunWriter(
            run / name,
            cluster=name,
            clusters=[*clusters],
            layers=1,
            experts=1,
            emulated=False,
            resume_step=after or None,
        ) as writer:
            peers = clusters.replace(name, "")
            scalars = {
                "loss": 1.0,
                "tokens": 1,
                **{f"link_{clusters.index(peer)}_s": ord(peer) for peer in peers},
            }
            wan = {peer: {"trunk": {"sent": ord(peer)}} for peer in peers}
            for step in range(after + 1, last + 1):
                writer.step(step, scalars, wan, [[*map(ord, clusters)]], [[1]])


def test_arrays_follow_cluster_names_across_changes(tmp_path: Path) -> None:
    write(tmp_path, "ab", 0, 1)
    live = RunLog(tmp_path)
    assert live.traffic().shape == (1, 1, 2, 2)
    write(tmp_path, "abc", 1, 5)
    write(tmp_path, "cb", 2, 3)  # steps 3 to 5 are rolled back, which the retired cluster never logs
    assert live.refresh()
    for log in (live, RunLog(tmp_path)):
        assert (log.clusters, log.members, log.last_complete_step) == ((*"cba",), (*"cb",), 3)
        assert log.steps.groupby("step")["tokens"].sum().tolist() == [2, 3, 2]
        assert log.traffic(0)[:, 1].tolist() == [[0, 98, 97], [99, 98, 97], [99, 98, 0]]
        assert log.traffic()[:, 0, 2].tolist() == [[0, 98, 97], [99, 98, 97], [0, 0, 0]]
        assert log.wan_bytes()[:, 1, :, 2, 0].tolist() == [[0, 0, 97], [99, 0, 97], [99, 0, 0]]
        assert log.wan["sent_bytes"].sum() == log.summary()["wan_bytes"]["trunk"]
        links = log.steps.query("cluster == 'b'")[["link_0_s", "link_2_s"]]
        assert links.fillna(0).to_numpy().tolist() == [[0, 97], [99, 97], [99, 0]]
    status = Follower(tmp_path, "cb", 0).latest_status()
    assert status is not None
    assert status.wan_bytes == 98 + 99


def test_a_change_that_was_undone_does_not_count(tmp_path: Path) -> None:
    write(tmp_path, "ab", 0, 2)
    write(tmp_path, "abc", 2, 2, writers="ac")
    assert RunLog(tmp_path).last_complete_step == 2
    write(tmp_path, "ab", 2, 4)
    log = RunLog(tmp_path)
    assert (log.cluster_lists, log.last_complete_step) == ([(0, ("a", "b"))], 4)


def test_a_damaged_schema_costs_only_the_earlier_traffic(tmp_path: Path) -> None:
    write(tmp_path, "ab", 0, 1)
    write(tmp_path, "abc", 1, 2)
    (tmp_path / "a" / "schema.json").write_text("{")
    write(tmp_path, "abc", 2, 3)
    log = RunLog(tmp_path)
    assert log.steps.groupby("step")["tokens"].sum().tolist() == [2, 3, 3]
    assert log.traffic(0)[:, 0].tolist() == [[0, 0, 0], [0, 0, 0], [97, 98, 99]]
