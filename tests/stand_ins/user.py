"""Keeps tests away from the real user's credentials and saved secrets."""

import os

from huggingface_hub import constants

_PREFIXES = (
    "AWS_",
    "AZURE_",
    "GOOGLE_",
    "WANDB_",
    "HF_TOKEN",
    "HUGGING_FACE_HUB_TOKEN",
    "MOE_FRAGMENT_SECRET",
)


def become_new_user(home, monkeypatch):
    """Point every lookup of a credential to a file in the empty directory `home`."""
    for name in [name for name in os.environ if name.startswith(_PREFIXES) and "METADATA" not in name]:
        monkeypatch.delenv(name)
    files = {
        "XDG_CONFIG_HOME": "config",
        "AWS_CONFIG_FILE": "aws-config",
        "AWS_SHARED_CREDENTIALS_FILE": "aws-credentials",
        "CLOUDSDK_CONFIG": "gcloud",
        "NETRC": "netrc",
        "HF_TOKEN_PATH": "token",
    }
    for name, file in files.items():
        monkeypatch.setenv(name, str(home / file))
    monkeypatch.setattr(constants, "HF_TOKEN_PATH", str(home / "token"))
