"""Comparison of the URLs that `quotum serve` and LiteLLM use for each entry of a LiteLLM config file.

pytest checks the example files in LiteLLM's wheel. `python test_examples.py FILE...` prints a report for other files: how
many entries are served, why the others are skipped, and which use a different URL than in LiteLLM. Both need QUOTUM, the
path of the built binary, and are best run without network access.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import os
import re
import subprocess
import sys
import tempfile
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock
from urllib.parse import urlsplit

import pytest
import yaml

from asked import asked, litellm

# This sets TIKTOKEN_CACHE_DIR. If LiteLLM imported it under a patched environment, later tests would lose its tokenizers.
importlib.import_module("litellm.litellm_core_utils.default_encoding")

EXAMPLES = sorted((Path(litellm.__file__).parent / "proxy/example_config_yaml").glob("*.yaml"))

# A deployment line of `check-config`. `read` checks a copy of the file in which each entry's id is `entry-INDEX`.
DEPLOYMENT = re.compile(r"^  .+?: (?P<base>https?://\S*)(?: \((?P<provider>\S+)\))?.* \[entry-(?P<number>\d+)\]$", re.M)
SKIPPED = re.compile(r"model_list\[(\d+)\] \((?:[^:]*: )?((?:[^()]|\([^()]*\))*)\)")

# LiteLLM uses the native API of these providers, while quotum uses their OpenAI-compatible API.
TRANSLATED = {"ollama", "ollama_chat", "gemini", "cohere", "cohere_chat", "bedrock", "vertex_ai"}


@dataclass
class Comparison:
    """The result of the comparison for one config file."""

    entries: int = 0
    served: int = 0
    skipped: list[str] = field(default_factory=list)
    # Entries that quotum sends to a different host than LiteLLM does, or to a different path on the same host.
    elsewhere: list[str] = field(default_factory=list)
    other_path: list[str] = field(default_factory=list)
    # Entries for which LiteLLM sends no request.
    no_request: list[str] = field(default_factory=list)
    refused: str = ""


def usual_environment(text: str) -> dict[str, str]:
    """Returns plausible values for the environment variables that a file references, and API keys for its providers."""
    found = {"OPENAI_API_KEY": "k-openai", "ANTHROPIC_API_KEY": "k-anthropic", "AWS_BEARER_TOKEN_BEDROCK": "k-aws"}
    found |= {f"{name.upper()}_API_KEY": f"k-{name}" for name in re.findall(r"""model: *["']?([a-z_]+)/""", text)}
    found["CLOUDFLARE_ACCOUNT_ID"] = "account"
    for name in re.findall(r"os\.environ/([A-Za-z0-9_]+)", text):
        host = name.lower().replace("_", "-")
        values = {"BASE|URL|ENDPOINT|HOST": f"https://{host}.invalid", "VERSION": "2024-10-21", "MODEL": "openai/gpt-4o"}
        found[name] = next((value for part, value in values.items() if re.search(part, name)), f"k-{host}")
    return found


def resolved(value: Any, env: dict[str, str]) -> Any:
    if isinstance(value, dict):
        return {name: resolved(inner, env) for name, inner in value.items()}
    if isinstance(value, list):
        return [resolved(inner, env) for inner in value]
    if isinstance(value, str) and value.startswith("os.environ/"):
        return env.get(value.removeprefix("os.environ/"), "")
    return value


def check(path: Path, env: dict[str, str]) -> subprocess.CompletedProcess[str]:
    command = [os.environ["QUOTUM"], "check-config", str(path)]
    return subprocess.run(command, capture_output=True, text=True, env=env, check=False)


async def sent(entry: dict[str, Any], config: dict[str, Any]) -> str | None:
    """Returns the URL to which LiteLLM sends a request for this entry, or None if it sends none."""
    params = {name: value for name, value in entry["litellm_params"].items() if value is not None}
    mode = (entry.get("model_info") or {}).get("mode") or ""
    settings = config.get("router_settings") or {}
    with asked() as requests:
        try:
            model = "m" if "*" not in str(params.get("model")) else "gpt-4o"
            listed = [{"model_name": "*" if "*" in str(params.get("model")) else "m", "litellm_params": params}]
            router = litellm.Router(
                model_list=listed, num_retries=0, default_litellm_params=settings.get("default_litellm_params")
            )
            if mode == "embedding" or "embed" in str(params.get("model")):
                await router.aembedding(model=model, input=["x"])
            elif mode == "image_generation":
                await router.aimage_generation(model=model, prompt="x")
            else:
                await router.acompletion(model=model, messages=[{"role": "user", "content": "x"}])
        except Exception:  # Every request fails, and only its URL matters.
            pass
    return next((str(request.url) for request in requests if request.method == "POST"), None)


def is_same_host(theirs: str, ours: str, provider: str) -> bool:
    one, other = urlsplit(theirs), urlsplit(ours)
    if provider in TRANSLATED:
        return (one.hostname or "").split(".")[-2:-1] == (other.hostname or "").split(".")[-2:-1]
    return (one.scheme, one.netloc) == (other.scheme, other.netloc)


def is_same_path(theirs: str, ours: str, provider: str) -> bool:
    path = urlsplit(theirs).path
    # LiteLLM sends chat requests for newer models to `/responses`.
    return provider in TRANSLATED or path.endswith("/responses") or path.startswith(urlsplit(ours).path.rstrip("/"))


def read(path: Path) -> Comparison:
    """Compares quotum with LiteLLM for every entry of a file."""
    text = path.read_text(encoding="utf-8-sig")
    env = usual_environment(text)
    try:
        config = yaml.safe_load(text) or {}
    except yaml.YAMLError:
        return Comparison(refused="invalid YAML")
    models = config.get("model_list") or []
    run = check(path, env)
    found = Comparison(entries=len(models), skipped=[why for _, why in SKIPPED.findall(run.stdout + run.stderr)])
    if run.returncode:
        found.refused = " ".join(run.stderr.split())
        if "quotum: { without: [" not in found.refused:
            return found
        # quotum rejects files with guardrails or custom authentication. Waive those so that the entries can be compared.
        config["quotum"] = {"without": ["guardrails", "custom_auth"]}
    for number, entry in enumerate(models):
        entry["model_info"] = {**(entry.get("model_info") or {}), "id": f"entry-{number}"}
    (config.get("router_settings") or {}).pop("model_group_alias", None)
    with tempfile.NamedTemporaryFile("w", suffix=".json") as copy:
        json.dump(config, copy, default=str)
        copy.flush()
        deployments = list(DEPLOYMENT.finditer(check(Path(copy.name), env).stdout))
    found.served = 0 if found.refused else len(deployments)
    config = resolved(config, env)
    credentials = [
        litellm.types.utils.CredentialItem(**{"credential_info": {}, **one}) for one in config.get("credential_list") or []
    ]
    with mock.patch.dict(os.environ, env), mock.patch.object(litellm, "credential_list", credentials):
        for deployment in deployments:
            entry = config["model_list"][int(deployment["number"])]
            theirs = asyncio.run(sent(entry, config))
            ours, provider = deployment["base"], deployment["provider"] or ""
            line = f"{entry['model_name']}: {ours}, with LiteLLM {theirs}"
            if theirs is None:
                found.no_request.append(line)
            elif not is_same_host(theirs, ours, provider):
                found.elsewhere.append(line)
            elif not is_same_path(theirs, ours, provider):
                found.other_path.append(line)
    return found


@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.stem)
def test_every_entry_uses_litellms_url_or_is_reported_as_skipped(path: Path) -> None:
    found = read(path)
    assert not found.elsewhere + found.other_path + found.no_request
    assert found.refused or found.served + len(found.skipped) == found.entries


def main(paths: list[Path]) -> None:
    """Prints the result for each file, and the totals."""
    found = {path: read(path) for path in paths}
    for path, one in found.items():
        state = "rejected" if one.refused else "partial" if one.skipped else "complete"
        print(f"{state}  {path.name}: {one.served} of {one.entries}", one.refused[:300])
        for what, lines in [("OTHER HOST", one.elsewhere), ("other path", one.other_path), ("no request", one.no_request)]:
            print("".join(f"    {what}: {line}\n" for line in lines), end="")
    reasons = Counter(re.sub("`[^`]*`", "`...`", why) for one in found.values() for why in one.skipped)
    for why, count in reasons.most_common():
        print(f"{count:4} {why}")
    served, entries = sum(one.served for one in found.values()), sum(one.entries for one in found.values())
    whole = sum(not one.refused and not one.skipped for one in found.values())
    elsewhere = sum(len(one.elsewhere) for one in found.values())
    print(f"{whole} of {len(found)} files fully served; {served} of {entries} entries served, {elsewhere} at another host")


if __name__ == "__main__":
    main([Path(name) for name in sys.argv[1:]])
