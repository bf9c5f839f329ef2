"""Ways to lose pinned experts, each as a patch of the product. The histories with backups must notice every one."""

from __future__ import annotations

import pytest

from moe_fragment.catalog import lost_experts, retention, states
from moe_fragment.catalog.pieces import Kind, Piece
from moe_fragment.export import checkpoints
from moe_fragment.fabric import membership
from moe_fragment.fault_tolerance import expert_backup, restore


def odd_cluster_has_no_holder(patch: pytest.MonkeyPatch) -> None:
    choose = membership.backup_partners
    patch.setattr(membership, "backup_partners", lambda cluster, present: choose(cluster, present)[:1])


def backups_are_not_passed_on(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(expert_backup.ExpertBackup, "_stored", lambda *_: {})


def older_backup_outranks_a_newer_one(patch: pytest.MonkeyPatch) -> None:
    rank = expert_backup._rank
    patch.setattr(expert_backup, "_rank", lambda *arguments: [-key for key in rank(*arguments)])


def retention_deletes_the_backups_of_absent_clusters(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(retention, "_needed_by", lambda state: state.members.values())
    patch.setattr(
        retention, "_is_obsolete_copy", lambda piece, newest, _: piece.cluster in newest.trunk.absent
    )


def restore_takes_the_backup_of_any_holder(patch: pytest.MonkeyPatch) -> None:
    find = states.find_copies

    def preference(piece: Piece) -> str:
        return piece.host if piece.kind is Kind.BACKUP else ""

    patch.setattr(states, "find_copies", lambda *arguments: sorted(find(*arguments), key=preference))


def restore_takes_abandoned_backups(patch: pytest.MonkeyPatch) -> None:
    may_supply = states._may_supply
    patch.setattr(
        states, "_may_supply", lambda piece, *rest: piece.kind is Kind.BACKUP or may_supply(piece, *rest)
    )


def unfinished_step_is_chosen_again(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(states, "_has_saved_since", lambda *_: False)


def cluster_resets_lost_experts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(restore, "lost_clusters", lambda *_: [])


def export_resets_lost_experts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(checkpoints, "lost_clusters", lambda *_: [])


def one_stored_step_proves_no_save(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(lost_experts, "_is_first_save_unfinished", lambda *_: True)
