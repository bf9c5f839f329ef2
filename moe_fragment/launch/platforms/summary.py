"""Describe what a submission rents, uploads and passes on, from the documents that the platforms will receive."""

from __future__ import annotations

from moe_fragment.launch.platforms.job_set import Job
from moe_fragment.launch.platforms.skypilot import DEFAULT_DISK_GIB
from moe_fragment.launch.platforms.submission import Submission
from moe_fragment.planning.catalogue.accelerators import accelerators, find_accelerator
from moe_fragment.topology import Cluster
from moe_fragment.units import format_size

_SKYPILOT_CHOICES = ("infra", "cloud", "region", "zone", "instance_type", "accelerators")


def describe_submission(submission: Submission) -> str:
    """Return the text that the user confirms."""
    lines = []
    for name in submission.pending:
        lines.append(f"{name}: {submission.clients[name]}")
        job = submission.jobs.get(name)
        if job is None:
            lines.append("  runs in the background on this machine, which must stay on")
            continue
        lines.append(f"  machines  {_machines(job) if job.platform == 'skypilot' else _pods(job)}")
        if job.platform == "skypilot":
            lines.append(f"  price     {_price(job.cluster)}")
        if job.inputs.files:
            lines.append(f"  uploads   {', '.join(job.inputs.paths)} ({format_size(job.inputs.size_bytes)})")
        if workdir := job.documents[0].get("workdir"):
            lines.append(f"  uploads   the directory {workdir}")
        lines.append(f"  secrets   {', '.join(submission.credentials[name])}")
    if any(job.platform == "skypilot" for job in submission.jobs.values()):
        lines.append("SkyPilot may also rent a small jobs controller, which stops when it is idle.")
    if commands := submission.manual_commands():
        lines.append("The jobs wait, and are billed, until you also run:")
        lines += [f"  {command}" for command in commands]
    return "\n".join(lines)


def _machines(job: Job) -> str:
    (task,) = job.documents
    resources = task["resources"]
    parts = [str(resources[key]) for key in _SKYPILOT_CHOICES if resources.get(key)]
    parts.append("spot" if resources.get("use_spot") else "on demand")
    sizes = {"disk_size": DEFAULT_DISK_GIB, **resources}
    for key, unit in (("cpus", "CPUs"), ("memory", "GiB of memory"), ("disk_size", "GiB of disk")):
        if sizes.get(key):
            has_unit = str(sizes[key]).rstrip("+")[-1:].isalpha()
            parts.append(f"{key} {sizes[key]}" if has_unit else f"{sizes[key]} {unit}")
    parts += [f"one of {resources[key]}" for key in ("any_of", "ordered") if key in resources]
    return f"{task['num_nodes']} x ({', '.join(parts)})"


def _pods(job: Job) -> str:
    spec = job.documents[-1]["spec"]
    container = spec["template"]["spec"]["containers"][0]
    resources = container["resources"].get("limits", {}) | container["resources"]["requests"]
    parts = [f"{name} {amount}" for name, amount in resources.items()]
    return f"{spec['parallelism']} x ({', '.join(parts)}, image {container['image']})"


def _price(cluster: Cluster) -> str:
    """Describe the range of list prices. The price in a topology may be only the lowest of any cloud."""
    catalogue = accelerators()
    try:
        prices = catalogue[find_accelerator(catalogue, cluster.accelerator)].usd_per_hour
    except ValueError:
        prices = None
    if prices is None:
        given = cluster.usd_per_hour
        return "unknown" if given is None else f"{cluster.size * given:.2f} USD per hour in the topology"
    lowest, highest = (cluster.size * price for price in prices)
    return f"{lowest:.2f} to {highest:.2f} USD per hour on demand at the clouds in the catalogue; check yours"
