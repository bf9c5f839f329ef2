"""Adds recipes, DeepSpeed configurations and notebooks to wheels as `moe_fragment/shipped`.

An editable installation reads these files from the top of the checkout. All other packaging settings are in
pyproject.toml.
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
    """List the data files to ship, as paths in the checkout."""
    return sorted(path for pattern in SHIPPED for path in Path().glob(pattern) if path.is_file())


class BuildWithShipped(build_py):
    """A `build_py` command that also copies the data files into the built package."""

    def run(self) -> None:
        super().run()
        if self.editable_mode:
            return
        for path in shipped():
            target = Path(self.build_lib, "moe_fragment", "shipped", path)
            self.mkpath(str(target.parent))
            self.copy_file(str(path), str(target))

    def get_source_files(self) -> list[str]:
        """List the files for a source distribution, including the data files."""
        return [*super().get_source_files(), *map(str, shipped())]


setup(cmdclass={"build_py": BuildWithShipped})
