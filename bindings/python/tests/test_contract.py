"""What users rely on is still there: `tests/contract/python.txt` against the installed package.

A line may be added, and none is ever removed or changed. A new parameter needs a default.
"""

from __future__ import annotations

import inspect
import os
from pathlib import Path

import quotum

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"  # Before it is imported: it would ask the internet.

import quotum.litellm

CONTRACT = Path(__file__).parents[3] / "tests/contract/python.txt"


def signature(of: object) -> str:
    found = inspect.signature(of)  # type: ignore[arg-type]
    bare = [parameter.replace(annotation=inspect.Parameter.empty) for parameter in found.parameters.values()]
    text = str(found.replace(parameters=bare, return_annotation=inspect.Signature.empty))
    return "" if text == "()" else text  # A class that only the package makes.


def names() -> dict[str, str]:
    """Every public name with its signature, as far as it has one."""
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
    """Whether every call that the old signature allows still means the same."""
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


def test_every_name_that_users_were_given_is_there_and_takes_what_it_took() -> None:
    known = names()
    if os.environ.get("QUOTUM_CONTRACT") == "add":
        lines = set(CONTRACT.read_text().splitlines()) if CONTRACT.exists() else set()
        told = {line.partition("(")[0] for line in lines}
        lines |= {name + text for name, text in known.items() if name not in told}
        CONTRACT.write_text("\n".join(sorted(lines)) + "\n")
    promised = CONTRACT.read_text().splitlines()
    assert len(promised) > 40
    for line in promised:
        name, _, rest = line.partition("(")
        assert name in known, f"users rely on quotum.{name}, and it is gone: put it back"
        old = f"({rest}" if rest else ""
        assert takes(old, known[name]), f"users call quotum.{line}, and now it is {name}{known[name]}: take that, too"


def test_a_changed_signature_is_seen() -> None:
    assert takes("(a, b=1, *, c=None)", "(a, b=1, *, d=2, c=None)")
    assert takes("(a, b=1, *, c=None)", "(a, b=1, e=0, *, c=None)")
    for changed in ["(a, *, c=None)", "(a, b=2, *, c=None)", "(b=1, a=0, *, c=None)", "(a, b=1, *, c=None, d)"]:
        assert not takes("(a, b=1, *, c=None)", changed), changed
