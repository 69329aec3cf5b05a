"""Compatibility check of the installed package against `tests/contract/python.txt`.

A line leaves that file only with a deliberate break. A new parameter needs a default, and its release adds another
line for that name.
"""

from __future__ import annotations

import inspect
import os
from pathlib import Path

import quotum

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"  # Otherwise importing LiteLLM downloads its price list.

import quotum.litellm

CONTRACT = Path(__file__).parents[3] / "tests/contract/python.txt"


def signature(of: object) -> str:
    found = inspect.signature(of)  # type: ignore[arg-type]
    bare = [parameter.replace(annotation=inspect.Parameter.empty) for parameter in found.parameters.values()]
    text = str(found.replace(parameters=bare, return_annotation=inspect.Signature.empty))
    return "" if text == "()" else text  # A class without a public constructor.


def names() -> dict[str, str]:
    """Returns every public name, with its signature if it has one."""
    assert quotum.litellm.handler
    assert quotum.__version__
    found = {"litellm.handler": "", "__version__": ""}
    for name in quotum.__all__:
        kind = getattr(quotum, name)
        found[name] = signature(kind)
        members = {**vars(kind)}
        if kind is quotum.Denied:
            members |= vars(quotum.Denied("no"))
        for member, value in members.items():
            if member in ("__enter__", "__exit__", "__aenter__", "__aexit__") or not member.startswith("_"):
                found[f"{name}.{member}"] = signature(value) if callable(value) else ""
    return found


def parsed(text: str) -> inspect.Signature:
    scope: dict[str, object] = {}
    exec(f"def function{text}: ...", scope)
    return inspect.signature(scope["function"])  # type: ignore[arg-type]


def takes(old: str, new: str) -> bool:
    """Returns whether every call that is valid for the old signature has the same meaning with the new one."""
    if not old:
        return True
    before, now = list(parsed(old).parameters.values()), list(parsed(new).parameters.values())
    by_place = [parameter for parameter in before if parameter.kind is not parameter.KEYWORD_ONLY]
    more = [parameter for parameter in now if parameter.name not in {known.name for known in before}]
    return (
        now[: len(by_place)] == by_place
        and all(parameter in now for parameter in before)
        and all(parameter.default is not parameter.empty for parameter in more)
    )


def test_released_names_and_signatures_are_still_supported() -> None:
    known = names()
    if os.environ.get("QUOTUM_CONTRACT") == "add":
        lines = set(CONTRACT.read_text().splitlines()) if CONTRACT.exists() else set()
        lines |= {name + text for name, text in known.items() if name not in lines}
        CONTRACT.write_text("\n".join(sorted(lines)) + "\n")
    promised = CONTRACT.read_text().splitlines()
    assert len(promised) > 40
    for line in promised:
        name, _, rest = line.partition("(")
        assert name in known, f"The released name quotum.{name} is missing. Restore it."
        old = f"({rest}" if rest else ""
        assert takes(old, known[name]), f"quotum.{line} changed to {name}{known[name]}. Keep accepting the old calls."


def test_a_changed_signature_is_detected() -> None:
    assert takes("(a, b=1, *, c=None)", "(a, b=1, *, d=2, c=None)")
    assert takes("(a, b=1, *, c=None)", "(a, b=1, e=0, *, c=None)")
    for changed in ["(a, *, c=None)", "(a, b=2, *, c=None)", "(b=1, a=0, *, c=None)", "(a, b=1, *, c=None, d)"]:
        assert not takes("(a, b=1, *, c=None)", changed), changed
