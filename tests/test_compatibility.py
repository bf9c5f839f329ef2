"""The generated table of compatible options."""

from __future__ import annotations

import runpy
from pathlib import Path


def test_table_reports_conflicts_and_prerequisites() -> None:
    module = runpy.run_path(str(Path(__file__).parents[1] / "docs" / "compatibility.py"))
    conflicts = module["conflicts"]
    assert conflicts("automatic overlap") == []
    assert conflicts("expert parallelism") == ["optimizer offload"]
    assert conflicts("tensor parallelism") == [
        "overlapped all-reduce",
        "pipeline inside a cluster",
        "cross-cluster pipeline",
    ]
    assert {"ZeRO-3", "local routing", "object store"} <= set(conflicts("interleaving"))
    assert "interleaving" in conflicts("frozen replicas")
    assert not {"DiLoCo", "decoupled DiLoCo", "object store", "ZeRO-3"} & set(conflicts("frozen replicas"))
    assert "DiLoCo" not in conflicts("object store")
    assert "| `sync.strategy=decoupled` | `experts.exchange=replicas` |" in module["page"]()
