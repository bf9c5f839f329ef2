"""Choose a run's secret and check its buckets from this machine, before anything is rented."""

from __future__ import annotations

import secrets

from moe_fragment.coordination import SECRET, SECRET_FILE, check_store
from moe_fragment.coordination.secret import user_secret
from moe_fragment.launch.platforms.job_set import JobSet
from moe_fragment.remote_storage.bucket import Bucket, RemoteStorageError
from moe_fragment.remote_storage.listing import BucketLister
from moe_fragment.remote_storage.saved_secret import saved_secret, secret_path
from moe_fragment.schema import ConfigError, parse_yaml
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import Recipe


def run_address(config: FleetConfig) -> str:
    """Return the address under which the run's secret is saved."""
    return config.remote_storage_path or config.object_store_path or config.name


def known_secret(config: FleetConfig) -> str:
    """Return the secret from the environment or from an earlier submission, or "" if there is none.

    Raises:
        ConfigError: the two differ. A saved secret is never replaced, because it may be the only copy.
    """
    address = run_address(config)
    given = user_secret()
    saved = saved_secret(address)
    if given and saved and given != saved:
        raise ConfigError(
            f"{address} was submitted with the secret in {secret_path(address)}, but the environment has another; "
            f"unset {SECRET} and {SECRET_FILE}, or set another `name` to start a new run"
        )
    return given or saved


def open_storage(config: FleetConfig, known: str) -> tuple[str, Bucket | None]:
    """Check the run's buckets. Return the `known` secret or else a new one, and the run's remote storage.

    Raises:
        ConfigError: access is denied, or the stored run has another secret.
        FleetError: a bucket does not answer.
    """
    secret = known or secrets.token_hex(32)
    bucket = None
    if config.remote_storage_path is not None:
        try:
            bucket = Bucket(config.remote_storage_path, secret=secret)
            bucket.check_access("submit")
            if bucket.check_layout() and not known:
                raise RemoteStorageError(
                    f"{bucket.address} holds a run whose secret is not on this machine; provide it in "
                    f"{SECRET_FILE} to resume that run, or set another `name` to start a new one"
                )
            bucket.read_indexes()
        except RemoteStorageError as error:
            raise RemoteStorageError(f"train.remote_storage: {error}") from None
    if config.object_store_path is not None:
        check_store(config.object_store_path)
    return secret, bucket


def final_step(job_set: JobSet, bucket: Bucket | None) -> int | None:
    """Return the last step if the stored run has finished with these settings, so that new jobs would only exit.

    A script may have changed, and a disk that outlasts its job may hold a last checkpoint. Only `join` can tell.
    """
    config = job_set.deployment.config
    if bucket is None or not isinstance(config, Recipe):
        return None
    indexes = bucket.read_indexes()
    if not any(index.final_step for index in indexes.values()):
        return None
    latest = BucketLister(bucket).catalog(indexes).latest
    steps = {
        name: index.final_step
        for name, index in indexes.items()
        if index.final_step and index.identity == latest
    }
    for cluster in config.fleet().clusters:
        platform = cluster.start.platform if cluster.start else None
        if cluster.name not in steps and (platform is None or platform.volume):
            return None
    recipes = [config, *(Recipe.from_dict(parse_yaml(job.inputs.recipe)) for job in job_set.jobs)]
    is_unchanged = any(recipe.fingerprint() == latest.settings for recipe in recipes)
    return max(steps.values()) if steps and is_unchanged else None
