"""Tests that code written against the former names of `Fabric` keeps working."""

from unittest import mock

from moe_fragment._attribute_alias import Alias
from moe_fragment.fabric import OK, Fabric, Together, Verdict
from moe_fragment.fabric.part_attribute import PartAttribute
from tests.fabric.pair import fabrics, together


def test_every_alias_resolves() -> None:
    (fabric,) = fabrics(1)
    for name, alias in vars(Fabric).items():
        if isinstance(alias, Alias):
            assert getattr(fabric, name) == getattr(fabric, alias.target)


def test_former_names_run_a_step_and_forward_writes() -> None:
    def run(fabric: Fabric) -> None:
        fabric.pace = 1.0 + fabric.cluster
        fabric.can_adopt = lambda: fabric.cluster == 1
        with fabric.meeting(0) as scope:
            assert isinstance(scope, Together)
            assert scope.decide() == Verdict(OK, [[], []], fabric.everybody)
        assert fabric.paces == fabric.sequence_times_s == (1.0, 2.0)
        assert fabric.adopts
        with fabric.alone() as scope:
            assert scope.decide().present == (fabric.cluster,)

    together(fabrics(2), run)


def test_attributes_of_the_parts_can_be_patched() -> None:
    (fabric,) = fabrics(1)
    names = [name for name, member in vars(Fabric).items() if isinstance(member, PartAttribute)]
    assert "present" in names
    for name in names:
        before = getattr(fabric, name)
        with mock.patch.object(fabric, name, mock.sentinel.value):
            assert getattr(fabric, name) is mock.sentinel.value
        assert getattr(fabric, name) is before
