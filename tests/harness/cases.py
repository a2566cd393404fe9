"""Which cases of a test `make test` runs."""

from collections.abc import Iterable
from typing import Any

import pytest


def cases(usual: Iterable[Any], exhaustive: Iterable[Any]) -> list[Any]:
    """Values for `parametrize`. Only `make test-all` runs the `exhaustive` ones. A tuple has several arguments."""
    arguments = (case if isinstance(case, tuple) else (case,) for case in exhaustive)
    return [*usual, *(pytest.param(*case, marks=pytest.mark.exhaustive) for case in arguments)]
