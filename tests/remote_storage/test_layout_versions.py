"""Buckets of layout version 1 stay readable and writable.

`layout_1.json` holds, in hexadecimal, the objects that `Bucket` of commit 8111a6b9 wrote for each value of
MOE_FRAGMENT_SECRET: the layout, an empty index and one part of a log.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from moe_fragment.coordination import SECRET, SECRET_FILE
from moe_fragment.remote_storage.address import LAYOUT_FILE
from moe_fragment.remote_storage.bucket import VERSION, Bucket, RemoteStorageError
from tests.remote_storage.disks import PASSWORD

SAMPLES = json.loads(Path(__file__).with_name("layout_1.json").read_text())
OLD = "clusters/ada/logs/old"
NEW = "clusters/ada/logs/new"


def unpack_sample(address: str, secret: str) -> None:
    for name, content in SAMPLES[secret].items():
        path = Path(address, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(bytes.fromhex(content))


def stored_version(address: str) -> int:
    return json.loads(Path(address, LAYOUT_FILE).read_text())["version"]


@pytest.mark.parametrize("secret", SAMPLES)
def test_version_1_is_read_and_upgraded_by_a_writer(address, monkeypatch, secret):
    unpack_sample(address, secret)
    monkeypatch.setenv(SECRET, secret)
    bucket = Bucket(address)
    assert bucket.check_layout()
    assert bucket.read_indexes()["ada"].attempt == 1
    assert stored_version(address) == 1

    bucket.write_layout()
    bucket.write(NEW, b"new content")
    assert stored_version(address) == 2
    assert Bucket(address).read(OLD) == b"old content"
    monkeypatch.setenv(SECRET, secret.strip())
    assert Bucket(address).read(NEW) == b"new content"


@pytest.mark.parametrize("written", ["", "\n", "\r\n"])
@pytest.mark.parametrize("given", ["", "\n"])
@pytest.mark.parametrize("variable", [SECRET, SECRET_FILE])
def test_version_1_opens_with_or_without_a_newline(address, tmp_path, monkeypatch, written, given, variable):
    unpack_sample(address, PASSWORD + written)
    path = tmp_path / "secret"
    path.write_text(PASSWORD + given)
    monkeypatch.delenv(SECRET)
    monkeypatch.setenv(variable, PASSWORD + given if variable == SECRET else str(path))
    assert Bucket(address).read(OLD) == b"old content"


def test_wrong_secret_does_not_upgrade_the_layout(address, monkeypatch):
    unpack_sample(address, PASSWORD)
    monkeypatch.setenv(SECRET, "wrong")
    with pytest.raises(RemoteStorageError, match="encrypted with another secret"):
        Bucket(address).write_layout()
    assert stored_version(address) == 1


def test_later_version_is_not_overwritten(address):
    Bucket(address).write_layout()
    Path(address, LAYOUT_FILE).write_text(json.dumps({"version": VERSION + 1}))
    with pytest.raises(RemoteStorageError, match=f"has layout version {VERSION + 1}, but this package reads"):
        Bucket(address).write_layout()
    assert stored_version(address) == VERSION + 1
