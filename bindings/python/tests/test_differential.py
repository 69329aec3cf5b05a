"""The callback applies the limits that LiteLLM's limiter applies, and counts the same tokens: see differential.py."""

import json
import subprocess
from pathlib import Path

import pytest


@pytest.mark.proxies  # It runs LiteLLM's proxy application in another process, for about a minute.
def test_the_callback_agrees_with_litellm_on_200_configurations(version):
    command = [version / "bin/python", Path(__file__).with_name("differential.py"), "200"]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=900)
    assert ran.returncode == 0, ran.stdout[-8000:] + ran.stderr[-4000:]
    result = json.loads(ran.stdout.splitlines()[-1])
    assert result["agree"] == 200
    # Agreement means nothing if LiteLLM applied no limits.
    kinds = ("key", "user", "team", "end user", "key and model", "team and model", "project and model (input)")
    assert all(result["limits"][kind] >= 10 for kind in kinds), result
    assert "is not as quotum knows it" not in ran.stderr
