"""`moe-fragment jobs --submit`: start the jobs that are not running, all of them or none."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from pathlib import Path

from moe_fragment.coordination import SECRET, SECRET_FILE
from moe_fragment.doctor import before_start
from moe_fragment.launch.hosts import launcher_command_factory
from moe_fragment.launch.platforms.cancellation import cancel_all
from moe_fragment.launch.platforms.clients.interface import Client, PlatformClient
from moe_fragment.launch.platforms.clients.local import LocalClient
from moe_fragment.launch.platforms.clients.tool import PlatformError
from moe_fragment.launch.platforms.credentials import credential_warnings, find_credentials
from moe_fragment.launch.platforms.documents import resource_name
from moe_fragment.launch.platforms.fleet_versions import describe_versions
from moe_fragment.launch.platforms.job_set import JobSet
from moe_fragment.launch.platforms.jobs import coordinator_commands, join_command, write_files
from moe_fragment.launch.platforms.record import SubmissionRecord
from moe_fragment.launch.platforms.run_storage import final_step, known_secret, open_storage, run_address
from moe_fragment.launch.processes import stop_on_signals
from moe_fragment.remote_storage.saved_secret import save_secret, secret_path
from moe_fragment.schema import ConfigError


class Submission:
    """A checked plan to start a run. Nothing is rented or stored before `start`. Hold `lock_run` throughout.

    Attributes:
        clients: by cluster, for all clusters that need no command from the user.
        running: the clusters whose jobs are already active.
        pending: the clusters that `start` starts.
        jobs: the jobs of the pending clusters, other than those on this machine.
        credentials: the secret variables of each of these jobs.
        final_step: the last step, if the run has already finished.

    Raises:
        ConfigError: a tool or credential is missing, a bucket is unusable, or the run is active with other settings.
        PlatformError: a platform does not say which jobs are active.
    """

    def __init__(self, job_set: JobSet, recipe: Path) -> None:
        self.job_set = job_set
        deployment = job_set.deployment
        config = deployment.config
        self.clients = _clients(job_set)
        self._record = SubmissionRecord(
            recipe=recipe.resolve(),
            address=run_address(config),
            settings=config.fingerprint() + config.script_fingerprint(),
            versions=dict(job_set.versions),
            clients=[*self.clients.values()],
        )
        self.secret_file = secret_path(self._record.address)
        active = _active_clients(config.name, self._record)
        self.running = [name for name, client in self.clients.items() if client in active]
        known = known_secret(config)
        if active and not known:
            raise ConfigError(
                f"{active[0]} is active, but its secret is not on this machine; provide it in {SECRET_FILE}, or "
                "stop the job with --cancel"
            )
        self._secret, self._bucket = open_storage(config, known)
        self.final_step = final_step(job_set, self._bucket)
        self.pending = [] if self.final_step else [name for name in self.clients if name not in self.running]
        if active and self.pending:
            _check_same_versions(config.name, self._record, active[0])
        self.jobs = {job.cluster.name: job for job in job_set.jobs if job.cluster.name in self.pending}
        self.credentials: dict[str, dict[str, str]] = {}
        warnings = [*job_set.warnings]
        for name, job in self.jobs.items():
            self.credentials[name] = {SECRET: self._secret, **find_credentials(deployment, job.cluster)}
            warnings += credential_warnings(deployment, job.cluster, self.credentials[name])
            warnings += job.platform.check_capacity(config.name, job.documents)
        for cluster in config.fleet().clusters:
            if cluster.is_local and cluster.name in self.pending:
                before_start(config, cluster.name, (), say=None)
                launcher_command_factory(cluster, ())  # raises if GPUs are missing
        self.warnings = list(dict.fromkeys(warnings))

    def manual_commands(self) -> list[str]:
        """Return the commands that the user must run on other machines, with a copy of the secret."""
        deployment = self.job_set.deployment
        commands = coordinator_commands(deployment)
        for cluster in deployment.config.fleet().clusters:
            if cluster.name not in self.clients:
                commands.append(f"{shlex.join(join_command(self.job_set, cluster))}  # on its first host")
        return [f"{SECRET_FILE}={shlex.quote(str(self.secret_file))} {command}" for command in commands]

    def start(self, report: Callable[[str], None]) -> None:
        """Upload the inputs and start the pending clusters. After a failure or a signal, cancel what was started.

        Raises:
            PlatformError: a job was not started. The message names every job that may still hold machines.
        """
        self._prepare()
        attempted: list[Client] = []
        with stop_on_signals():
            try:
                for name in sorted(self.pending, key=lambda name: self.clients[name].is_slow_to_refuse):
                    report(f"submitting {self.clients[name]}")
                    attempted.append(self.clients[name])
                    self._start_cluster(name)
            except (Exception, KeyboardInterrupt) as error:
                raise self._roll_back(attempted, error, report) from error

    def _prepare(self) -> None:
        write_files(self.job_set, [*self.jobs.values()])
        save_secret(self._record.address, self._secret)
        self._record.write(self.job_set.deployment.config.name)
        if self._bucket is None:
            return
        self._bucket.write_layout()  # another machine can no longer submit this run with a new secret
        for job in self.jobs.values():
            job.platform.upload_inputs(self._bucket, job.inputs)

    def _start_cluster(self, name: str) -> None:
        client = self.clients[name]
        if isinstance(client, LocalClient):
            topology = self.job_set.deployment.config.fleet()
            _, *arguments = join_command(self.job_set, topology.clusters[topology.index(name)])
            client.start(arguments, self.secret_file)
        else:
            assert isinstance(client, PlatformClient)
            client.start(self.jobs[name].path, self.credentials[name])

    def _roll_back(
        self, attempted: list[Client], error: BaseException, report: Callable[[str], None]
    ) -> PlatformError:
        """Cancel the `attempted` jobs, including the failed one, which the platform may have accepted."""
        reason = "it was interrupted" if isinstance(error, KeyboardInterrupt) else str(error)
        lines = [f"the submission has failed: {reason}"]
        lines += cancel_all(attempted, report) or ["The jobs that this command had started were cancelled."]
        if attempted:
            lines += attempted[-1].failed_start_notes()
        lines += [
            f"{self.clients[name]} was submitted earlier, and is still active." for name in self.running
        ]
        return PlatformError("\n".join(lines))


def _clients(job_set: JobSet) -> dict[str, Client]:
    config = job_set.deployment.config
    clients: dict[str, Client] = {
        job.cluster.name: job.platform.find_client(config.name) for job in job_set.jobs
    }
    local = [cluster for cluster in config.fleet().clusters if cluster.is_local]
    # Each `join` would take this machine's first GPUs, and none can start before the user's coordinator.
    shares_gpus = sum(cluster.accelerator != "cpu" for cluster in local) > 1
    if not shares_gpus and config.fleet().coordinator is None:
        for cluster in local:
            log = job_set.directory.resolve() / f"{cluster.name}.log"
            clients[cluster.name] = LocalClient(resource_name(config.name, cluster.name), log)
    return clients


def _active_clients(run: str, wanted: SubmissionRecord) -> list[Client]:
    """Return the run's active jobs. Raise `ConfigError` if the `wanted` ones could not train together with them."""
    earlier = SubmissionRecord.read(run) or wanted
    is_same_run = (earlier.address, earlier.settings) == (wanted.address, wanted.settings)
    active: list[Client] = []
    for client in dict.fromkeys([*wanted.clients, *earlier.clients]):
        try:
            state = client.state()
        except (PlatformError, ConfigError) as error:
            if client in wanted.clients:
                raise
            raise PlatformError(
                f"the state of the earlier {client} is unknown ({error}); if it is gone, delete "
                f"{SubmissionRecord.path(run)}"
            ) from None
        if state == "cancelling":
            raise ConfigError(f"{client} is still being cancelled; submit again when it has stopped")
        if state != "active":
            continue
        if not is_same_run or client not in wanted.clients:
            cancel = shlex.join(["moe-fragment", "jobs", str(earlier.recipe), f"name={run}", "--cancel"])
            raise ConfigError(
                f"{client} is active with other settings; stop it with `{cancel}`, or set another `name` to start "
                "a second run"
            )
        active.append(client)
    return active


def _check_same_versions(run: str, wanted: SubmissionRecord, active: Client) -> None:
    """Raise `ConfigError` if new jobs would install other versions than the `active` one has."""
    earlier = SubmissionRecord.read(run) or wanted
    changed = {name: old for name, old in earlier.versions.items() if wanted.versions.get(name, old) != old}
    if changed:
        new = {name: wanted.versions[name] for name in changed}
        raise ConfigError(
            f"{active} is active with {describe_versions(changed)}, but new jobs would install "
            f"{describe_versions(new)}; submit from the earlier environment and checkout, or use --cancel first"
        )
