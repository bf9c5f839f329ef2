"""Puts recipes, DeepSpeed configurations and notebooks into wheels, as `moe_fragment/shipped`.

They stay where people look for them in a checkout, and an editable installation finds them there. Everything else about
the package is in pyproject.toml.
"""

from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

SHIPPED = (
    "recipes/**/*.yaml",
    "recipes/**/*.json",
    "recipes/**/*.jsonl",
    "recipes/examples/*.py",
    "ds_configs/*.json",
    "notebooks/*.ipynb",
    "notebooks/recorded/**/*",
)


def shipped() -> list[Path]:
    """The files, as paths in the checkout."""
    return sorted(path for pattern in SHIPPED for path in Path().glob(pattern) if path.is_file())


class BuildWithShipped(build_py):
    """Copies them beside the modules that it builds."""

    def run(self) -> None:
        super().run()
        if self.editable_mode:
            return
        for path in shipped():
            target = Path(self.build_lib, "moe_fragment", "shipped", path)
            self.mkpath(str(target.parent))
            self.copy_file(str(path), str(target))

    def get_source_files(self) -> list[str]:
        """What a source distribution has to have."""
        return [*super().get_source_files(), *map(str, shipped())]


setup(cmdclass={"build_py": BuildWithShipped})
