"""The progress line that a script's own process prints."""

from types import SimpleNamespace

import numpy as np

from moe_fragment.runtime.monitoring.log_writer import LogWriter
from moe_fragment.runtime.monitoring.metrics import Measurements

STEPS = 20


def test_progress_line_shows_dead_experts(tmp_path, capsys):
    writer = LogWriter(tmp_path / "ada", "ada", ("ada",))
    writer.open(None, {}, layers=1, experts=32, emulated=False)
    writer.show_progress(lambda: STEPS, "run", emulated=False)
    report = SimpleNamespace(
        loss=2.0, cluster_loss=2.0, tokens=300, cluster_tokens=300, grad_norm=1.0, step_s=1.0
    )
    load_LE = np.array([[100] * 6 + [0] * 26])
    metrics = Measurements({"local_pairs": 600, "remote_pairs": 0}, {}, np.array([[300]]), load_LE)
    for step in range(1, STEPS + 1):
        writer.step(step, report, metrics, learning_rate=0.1)
    writer.close()
    assert "step 20 of 20, loss 2.000, 26 of 32 experts dead, " in capsys.readouterr().err
