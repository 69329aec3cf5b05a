"""A real proxy takes its preset from LiteLLM's config file."""

from contextlib import closing

import httpx
import pytest

from fleet import START_WITHIN, Proxy, config, deployment
from machine import free_ports, starting, until


@pytest.mark.package
def test_the_preset_in_the_file_applies():
    admin, unused = (f"127.0.0.1:{port}" for port in free_ports(2))
    written = config(deployment(f"http://{unused}", number="a", rpm=6)) | {"preset": "never_exceed"}

    with starting(), closing(Proxy(written, {"QUOTUM_ADMIN_LISTEN": admin})) as proxy:
        proxy.wait()
        until(lambda: "enforces these limits on this pod" in proxy.log.read_text(), START_WITHIN, "the pod's limits")
        until(lambda: preset_at(admin) == "never_exceed", START_WITHIN, "the preset in the status")
        assert "has no effect" not in proxy.log.read_text()


def preset_at(admin):
    try:
        return httpx.get(f"http://{admin}/status").json().get("preset")
    except httpx.HTTPError:
        return None
