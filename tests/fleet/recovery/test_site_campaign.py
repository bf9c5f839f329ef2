"""`init`'s pinned recipe on four ssh sites survives random faults, without a bucket and without an operator.

The only action is that of a service manager, which repeats `launch` when it has died. `SITE_FAULTS` and `SITE_SEED`
choose another campaign. With `-s`, each fault is printed with the time until all sites train again.
"""

import os
import random
import signal
import time
from itertools import pairwise

import pytest

from moe_fragment.export.checkpoints import whole_state
from moe_fragment.observe import RunLog
from tests.fleet.pinned_run import pinned_run

pytestmark = pytest.mark.slow
LONG_OUTAGE_S = (45, 75)
"""Long enough for the launcher's retry delay to reach its cap."""


class Campaign:
    """Each fault returns when its cause has ended."""

    def __init__(self, run, seed):
        self._run = run
        self.random = random.Random(seed)
        self.restores = []
        """For each lost disk: its cluster, when it was replaced, and the newest step of its experts elsewhere."""

    def _others_train(self, cluster, duration_s):
        until_s = time.monotonic() + duration_s
        self._run.wait_for_steps([name for name in self._run.hosts if name != cluster])
        self._run.wait(lambda: time.monotonic() > until_s, "the outage")

    def _site(self, cluster):
        return self._run.sites[self._run.hosts[cluster]]

    def power_cut(self, cluster):
        with self._site(cluster).switched_off():
            self._others_train(cluster, self.random.uniform(*LONG_OUTAGE_S))

    def silence(self, cluster):
        with self._site(cluster).frozen():
            self._others_train(cluster, self.random.uniform(*LONG_OUTAGE_S))

    def lost_disk(self, cluster):
        run = self._run
        with self._site(cluster).switched_off():
            self._site(cluster).replace_disk()
            self._others_train(cluster, self.random.uniform(0, 20))
            recoverable = run.backup_step(cluster)
        self.restores.append((cluster, time.time(), recoverable))

    def killed_launcher(self, _):
        self._run.command.process.send_signal(self.random.choice([signal.SIGKILL, signal.SIGTERM]))
        self._run.command.wait()
        self._run.start()

    def killed_launcher_in_outage(self, cluster):
        with self._site(cluster).switched_off():
            self._others_train(cluster, 5)
            self.killed_launcher(cluster)
            self._run.wait(lambda: "resumes without it" in self._run.command.output, "waiting for the resume")
            self._others_train(cluster, 5)

    def faults(self, count):
        """Return a random sequence of faults, in which no kind is missing."""
        kinds = [
            self.power_cut,
            self.silence,
            self.lost_disk,
            self.killed_launcher,
            self.killed_launcher_in_outage,
        ]
        faults = [*kinds, *self.random.choices(kinds, weights=[2, 1, 4, 2, 1], k=max(0, count - len(kinds)))]
        self.random.shuffle(faults)
        return faults


def longest_pause_s(commits, cluster):
    times = [record["time"] for record in commits if record["cluster"] == cluster]
    return max((later - earlier for earlier, later in pairwise(times)), default=0.0)


@pytest.mark.parametrize(
    "count",
    [
        pytest.param(5, marks=pytest.mark.timeout(1500)),
        pytest.param(30, marks=[pytest.mark.extended, pytest.mark.timeout(3600)]),
    ],
)
def test_run_survives_without_an_operator(tmp_path, count):
    with pinned_run(tmp_path, 4, 800) as run:
        campaign = Campaign(run, int(os.environ.get("SITE_SEED", "0")))
        run.set_idle(True)
        run.start()
        for number, fault in enumerate(campaign.faults(int(os.environ.get("SITE_FAULTS", count))), 1):
            run.wait_for_backups()
            cluster, witness = campaign.random.sample([*run.hosts], 2)
            fault(cluster)
            ended_s = time.time()
            steps = run.wait_for_steps()
            pause_s = longest_pause_s(run.commits(ended_s), witness)
            print(
                f"{number} {fault.__name__} of {cluster}: all train at step {steps[0]['step']} after "
                f"{steps[0]['time'] - ended_s:.0f} s, longest step {pause_s:.1f} s"
            )
        run.stop()
        run.check_data(run.finish())
        final = run.final_checkpoints()
        assert len({checkpoint.manifest.step for checkpoint in final.values()}) == 1
        expected = whole_state(final)
        with run.sites["north"].switched_off():
            run.sites["north"].replace_disk()
        run.check_export(expected)
    log = RunLog(run.directory)
    restores = log.events.query("kind == 'healed'").sort_values("time").to_dict("records")
    for cluster, replaced_s, recoverable in campaign.restores:
        restore = next(each for each in restores if each["cluster"] == cluster and each["time"] > replaced_s)
        assert restore["fields"]["experts_step"] == recoverable > 0
    assert not log.events["message"].str.contains("initial weights").any()
    losses = log.steps.query("tokens > 0").groupby("step")["loss"].mean()
    assert losses.tail(10).mean() < losses.iloc[0] / 2
