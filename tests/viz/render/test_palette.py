"""Tests for colour-blind safety, contrast and uniqueness of the palette."""

from __future__ import annotations

from collections import Counter

import numpy as np
import numpy.typing as npt
import pytest

from moe_fragment.viz.render import palette
from moe_fragment.viz.render.plotly_specs import SCALE

Floats = npt.NDArray[np.float64]
VISION_TYPES = {
    "normal": np.eye(3),
    "deuteranopia": np.array(
        [[0.367322, 0.860646, -0.227968], [0.280085, 0.672501, 0.047413], [-0.011820, 0.042940, 0.968881]]
    ),
    "protanopia": np.array(
        [[0.152286, 1.052583, -0.204868], [0.114503, 0.786281, 0.099216], [-0.003882, -0.048116, 1.051998]]
    ),
}
"""G. Machado et al., "A Physiologically-based Model for Simulation of Color Vision Deficiency", 2009; linear sRGB."""
_CONES = np.array(
    [
        [0.4122214708, 0.5363325363, 0.0514459929],
        [0.2119034982, 0.6806995451, 0.1073969566],
        [0.0883024619, 0.2817188376, 0.6299787005],
    ]
)
_OPPONENTS = np.array(
    [
        [0.2104542553, 0.7936177850, -0.0040720468],
        [1.9779984951, -2.4285922050, 0.4505937099],
        [0.0259040371, 0.7827717662, -0.8086757660],
    ]
)
MIN_DISTANCE = 0.075
"""Minimum Oklab distance (B. Ottosson, 2020) between two colours of one legend."""


def linear(colours: list[str]) -> Floats:
    """[n, 3] linear sRGB."""
    values = np.array([[int(colour[i : i + 2], 16) / 255 for i in (1, 3, 5)] for colour in colours])
    return np.where(values <= 0.04045, values / 12.92, ((values + 0.055) / 1.055) ** 2.4)


def contrast(colours: list[str], paper: str) -> Floats:
    """Return the WCAG 2.2 contrast ratio of each colour against the background."""
    light, ground = (linear(some) @ [0.2126, 0.7152, 0.0722] + 0.05 for some in (colours, [paper]))
    return np.maximum(light, ground) / np.minimum(light, ground)


@pytest.mark.parametrize("eyes", VISION_TYPES)
@pytest.mark.parametrize("kind", palette.KINDS)
def test_colours_of_a_category_are_distinguishable(kind: str, eyes: str) -> None:
    pairs = palette.KINDS[kind]
    for colours in (list(pairs), list(pairs.values())):
        seen = np.cbrt(np.clip(linear(colours) @ VISION_TYPES[eyes].T, 0, 1) @ _CONES.T) @ _OPPONENTS.T
        distances = np.linalg.norm(seen[:, None] - seen[None], axis=-1) + np.eye(len(colours))
        assert distances.min() > MIN_DISTANCE, [
            colours[place] for place in np.argwhere(distances == distances.min())[0]
        ]


def test_colours_are_unique_and_have_enough_contrast() -> None:
    pairs = [pair for kind in palette.KINDS.values() for pair in kind.items()]
    pairs += [
        (colour, palette.DARK[colour])
        for colour in (palette.INK, palette.QUIET, palette.GREY, *palette.UTILISATION)
    ]
    light, dark = ([pair[theme] for pair in pairs] for theme in (0, 1))
    assert contrast(light, palette.PAPER).min() >= 3.0
    assert contrast(dark, palette.DARK[palette.PAPER]).min() >= 3.0
    assert contrast([palette.NOTICE] * 2, palette.PAPER).min() >= 3.0
    assert contrast([palette.NOTICE] * 2, palette.DARK[palette.PAPER]).min() >= 3.0
    assert [colour for colour, count in Counter(light).items() if count > 1] == []
    assert not {colour for _, colour in SCALE} & palette.DARK.keys(), "amounts look the same in both themes"
