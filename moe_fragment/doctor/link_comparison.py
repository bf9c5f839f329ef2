"""Compares the way between two hosts with what the topology states about it."""

from __future__ import annotations

import errno
import math
import shlex
from collections.abc import Iterator
from dataclasses import replace

from moe_fragment.coordination import FleetError, StrangerError
from moe_fragment.doctor import link_measurement as link
from moe_fragment.doctor.context import Subject
from moe_fragment.doctor.finding import Finding, error, skipped, warning
from moe_fragment.doctor.link_measurement import LinkTest
from moe_fragment.units import format_duration, format_rate

_SLOWER = 0.8
"""Share of the stated rate that is near enough."""
_LATER, _LATER_S = 1.25, 0.002
"""The same of a round trip, and what software adds to it."""


def measure(
    subject: Subject, *, at: str | None, to: str | None, wait_s: float
) -> tuple[LinkTest | None, list[Finding]]:
    """Listen at an address, or call one.

    Args:
        subject: whose cluster here is told to the other end.
        at, to: `host:port`; one of them.
        wait_s: longest wait for a call.
    """
    own = subject.clusters[0].name if len(subject.clusters) == 1 else ""
    streams = _streams(subject, own)
    try:
        way = link.call(to, own, streams) if to else link.listen(str(at), own, wait_s)
    except FleetError as failed:
        found = error(str(failed), "correct the file with the fleet's secret")
    except StrangerError as failed:
        found = error(
            f"{to or at}: {failed}", "give both ends the same secret, and the address of a `doctor --listen`"
        )
    except (OSError, ValueError, KeyError) as failed:
        found = _broken(failed, at, to)
    else:
        if way is not None:
            return way, list(_judge(way, subject, own))
        found = skipped(
            f"nobody has called at {at}",
            f"on the other host: moe-fragment doctor --call {shlex.quote(str(at))}",
        )
    return None, [replace(found, check="link")]


def _streams(subject: Subject, own: str) -> int:
    """Connections that a run has from here to another cluster; to that which takes most, as nobody has answered yet."""
    from moe_fragment.planning.cost_model.tcp_streams import (
        streams_between,  # brings numpy, which no other check needs
    )

    if subject.topology is None or subject.recipe is None:
        return 1
    rails, each = subject.topology.num_rails, subject.recipe.fabric.streams
    others = [name for name in subject.topology.names if name != own] if own else []
    return rails * (
        each or max((streams_between(subject.topology, own, name, rails) for name in others), default=1)
    )


def _broken(failed: Exception, at: str | None, to: str | None) -> Finding:
    why = getattr(failed, "strerror", None) or str(failed) or type(failed).__name__
    if to:
        return error(
            f"no `doctor` can be reached at {to}: {why}",
            f"open that TCP port in the other host's firewall, and run there: "
            f"moe-fragment doctor --listen {shlex.quote(to)}",
        )
    if getattr(failed, "errno", None) == errno.EADDRINUSE:
        return error(f"{at}: the port is taken", "listen on another one")
    return error(f"cannot listen at {at}: {why}", "name an address of this host that the other one reaches")


def _judge(way: LinkTest, subject: Subject, own: str) -> Iterator[Finding]:
    topology = subject.topology
    if topology is None or own == way.cluster or not {own, way.cluster} <= {*topology.names}:
        return
    assert subject.recipe is not None
    if subject.recipe.fabric.emulate:  # the run makes its links as slow as they are stated
        return
    there, back = topology.link(own, way.cluster), topology.link(way.cluster, own)
    for stated, measured in ((there, way.there_bytes_per_s), (back, way.back_bytes_per_s)):
        if math.isfinite(stated.bandwidth_bytes_per_s) and measured < _SLOWER * stated.bandwidth_bytes_per_s:
            yield replace(
                warning(
                    f"{stated.source} to {stated.target} carries {format_rate(measured)} (streams: {way.streams}), and "
                    f"the topology states {format_rate(stated.bandwidth_bytes_per_s)}",
                    "correct `bandwidth` of the link and plan again; more `fabric.streams` help if each is slow",
                ),
                check="link",
            )
    stated_s = there.one_way_s + back.one_way_s
    if way.rtt_s > _LATER * stated_s + _LATER_S:
        yield replace(
            warning(
                f"a round trip between {own} and {way.cluster} takes {format_duration(way.rtt_s)}, and the topology "
                f"states {format_duration(stated_s)}",
                "correct `rtt` of the link; see whether the way leads through a distant VPN server",
            ),
            check="link",
        )
