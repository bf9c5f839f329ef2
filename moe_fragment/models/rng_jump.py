"""Advances torch's CPU random number generator without drawing the numbers in between.

The generator is the Mersenne Twister MT19937, a linear recurrence over GF(2). Its state after n draws is the XOR of
some of its next 19,937 states. The coefficients of t^n modulo the characteristic polynomial say which ones. This method
is known as jump-ahead. Polynomials are Python integers in which bit i is the coefficient of t^i.
"""

from __future__ import annotations

from functools import cache

import numpy as np
import torch

MIN_JUMP_BITS = 21
"""Distances below 2 to this power are faster to draw than to jump."""
_WORDS, _MIDDLE, _TWIST, _DEGREE = 624, 397, 0x9908B0DF, 19937
_STATE_WORDS = slice(3, 3 + _WORDS)
"""The position of the Mersenne Twister's words in `Generator.get_state()`, viewed as 64-bit integers."""
_DRAW_ELEMENTS = 2**16


def advance(generator: torch.Generator, draws: int) -> None:
    """Advance a CPU generator as if it had drawn `draws` uniform fp32 numbers, in logarithmic time."""
    for bit in range(MIN_JUMP_BITS, draws.bit_length()):
        if draws >> bit & 1 and can_jump():
            _jump(generator, bit)
            draws -= 1 << bit
    scratch = torch.empty(min(draws, _DRAW_ELEMENTS), dtype=torch.float32, device="cpu")
    for start in range(0, draws, _DRAW_ELEMENTS):
        scratch[: draws - start].uniform_(generator=generator)


@cache
def can_jump() -> bool:
    """Return whether jumping matches drawing in this torch version, whose generator state is undocumented."""
    jumped, bit = torch.Generator(), _DEGREE.bit_length()
    try:
        _jump(jumped, bit)
    except RuntimeError, ValueError:
        return False
    expected = torch.rand(2**bit + _WORDS, generator=torch.Generator())[-_WORDS:]
    return torch.equal(torch.rand(_WORDS, generator=jumped), expected)


def _jump(generator: torch.Generator, bit: int) -> None:
    """Advance `generator` by `2**bit` draws."""
    state = generator.get_state()
    current = state.numpy().view(np.uint64)[_STATE_WORDS]
    stride = _WORDS - _MIDDLE
    words = np.zeros(_WORDS + _DEGREE + stride, dtype=np.uint32)
    words[:_WORDS] = current
    for start in range(0, _DEGREE, stride):
        rest = words[start:]
        joined = (rest[:stride] & 0x80000000) | (rest[1 : stride + 1] & 0x7FFFFFFF)
        rest[_WORDS : _WORDS + stride] = rest[_MIDDLE:_WORDS] ^ (joined >> 1) ^ ((joined & 1) * _TWIST)
    states = np.lib.stride_tricks.sliding_window_view(words, _WORDS)
    current[:] = 0
    for terms in np.array_split(_terms(_jump_polynomial(bit)), 64):  # each batch fits in the CPU cache
        current ^= np.bitwise_xor.reduce(states[terms])
    generator.set_state(state)


@cache
def _jump_polynomial(bit: int) -> int:
    """Return t^(2^bit) modulo the characteristic polynomial."""
    if not bit:
        return 0b10
    square = int(f"{_jump_polynomial(bit - 1):b}", 4)  # over GF(2), squaring doubles every exponent
    while excess := square >> _DEGREE:
        for term in _characteristic_terms():
            square ^= excess << term
    return square


@cache
def _characteristic_terms() -> list[int]:
    """Return the exponents of the terms in MT19937's characteristic polynomial."""
    polynomial = 1
    for bit in range(32):
        is_lower = bit < 31  # the recurrence takes these bits from the following word
        polynomial = (polynomial << _WORDS - is_lower) ^ (polynomial << _MIDDLE - is_lower)
        polynomial ^= _TWIST >> bit & 1
    return [int(term) for term in _terms(polynomial)]


def _terms(polynomial: int) -> np.typing.NDArray[np.intp]:
    data = np.frombuffer(polynomial.to_bytes(_DEGREE // 8 + 1, "little"), dtype=np.uint8)
    return np.flatnonzero(np.unpackbits(data, bitorder="little"))
