"""Reuse the rendered examples of an outline for every conversation with that outline.

Finding the turns takes at least two renderings per turn. With a pattern, a conversation is rendered only once. If that
text is the outline's text with the content filled in, the examples are filled in too. Templates write JSON structures
in their own ways, so the text of tools and arguments is copied from the rendered conversation.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence

from moe_fragment.data.rendering.audit import contains
from moe_fragment.data.rendering.outline import PLACEHOLDER, Piece
from moe_fragment.data.rendering.turns import Segments

_STRUCTURE = re.compile("\U0010fffc([0-9]+)\U0010fffc")


class Pattern:
    """The text `whole` and the `examples` of a rendered outline. `delimiters` matches the tokenizer's added tokens."""

    def __init__(
        self, pieces: Sequence[Piece], whole: str, examples: Sequence[Segments], delimiters: re.Pattern[str]
    ) -> None:
        self._piece_count = len(pieces)
        self._quoted: dict[
            int, int
        ] = {}  # for each piece that is written as JSON, the format field of that text
        self._structures = {number for number, piece in enumerate(pieces) if not isinstance(piece.value, str)}
        self._is_usable = True
        for number in sorted(self._structures):
            if region := _region(whole, number, delimiters):
                slot = f"\U0010fffc{number}\U0010fffc"
                whole = whole.replace(region, slot)
                examples = [[segment.replace(region, slot) for segment in segments] for segments in examples]
                self._is_usable &= not _STRUCTURE.search(region)
        parts = _STRUCTURE.split(whole)
        self._literals = list(map(self._format_string, parts[::2]))
        self._copied = list(map(int, parts[1::2]))
        self._examples = [list(map(self._format_string, segments)) for segments in examples]
        self._is_usable &= all(self._literals[1:])

    def fill(self, pieces: Sequence[Piece], whole: str) -> tuple[list[Segments], list[Piece]] | None:
        """Return a conversation's examples and its incompletely rendered structures, or None if it does not fit."""
        if not self._is_usable:
            return None
        values = [piece.value for piece in pieces]
        values += [json.dumps(values[number], ensure_ascii=False)[1:-1] for number in self._quoted]
        first, *literals = (literal.format(*values) for literal in self._literals)
        if not whole.startswith(first):
            return None
        position = len(first)
        for number, literal in zip(self._copied, literals, strict=True):
            if (end := whole.find(literal, position)) < 0:
                return None
            values[number] = whole[position:end]
            position = end + len(literal)
        if position != len(whole):
            return None
        incomplete = [
            pieces[number] for number in self._copied if not contains(values[number], pieces[number])
        ]
        return [[segment.format(*values) for segment in segments] for segments in self._examples], incomplete

    def _format_string(self, text: str) -> str:
        def field(match: re.Match[str]) -> str:
            number = int(match[1])
            if number in self._structures or number >= self._piece_count or not match[2]:
                self._is_usable = False
            elif match[2].startswith("\\"):
                number = self._quoted.setdefault(number, self._piece_count + len(self._quoted))
            return f"{{{number}}}"

        escaped = text.replace("{", "{{").replace("}", "}}")
        return _STRUCTURE.sub(r"{\1}", PLACEHOLDER.sub(field, escaped))


def _region(text: str, number: int, delimiters: re.Pattern[str]) -> str:
    """Return the text around all placeholders of piece `number`, up to the nearest added token or other placeholder."""
    placeholders = list(PLACEHOLDER.finditer(text))
    own = [match for match in placeholders if int(match[1]) == number]
    if not own or placeholders.index(own[-1]) - placeholders.index(own[0]) >= len(own):
        return ""
    bounds = [*placeholders, *delimiters.finditer(text)]
    start = max((match.end() for match in bounds if match.end() <= own[0].start()), default=0)
    end = min((match.start() for match in bounds if match.start() >= own[-1].end()), default=len(text))
    return text[start:end]
