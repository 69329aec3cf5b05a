"""The Compose example of docs/without-kubernetes.md, run with Docker Compose against a private Podman socket."""

import os
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = "docker-compose=5.5.1"
# Podman's default limits can exceed the hard limits of the machine.
CONTAINERS_CONF = '[containers]\ndefault_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]\n'
# Three requests to each pod, under the example's limit of six requests a minute.
REQUESTS = r"""
for n in 1 2 3 1 2 3 1 2 3; do
  curl -s -o /dev/null -w '%{http_code} ' "$(docker compose port --index $n quotum 4000)/v1/chat/completions" \
    -H "authorization: Bearer $(cat credentials)" -H 'content-type: application/json' \
    -d '{"model": "gpt-4o", "max_tokens": 20, "messages": [{"role": "user", "content": "hello"}]}'
done
"""


def install(folder: Path) -> Path:
    program = folder / "compose/bin/docker-compose"
    if not program.exists():
        subprocess.run(["micromamba", "create", "-qy", "-p", folder / "compose", "-c", "conda-forge", PACKAGE], check=True)
    return program


def follow_guide(podman: list[str], image: str, folder: Path, until: Callable[..., None]) -> None:
    """Runs the page's commands and checks the fleet's limit. `image` replaces the result of its `docker build`."""
    page = (ROOT / "docs/without-kubernetes.md").read_text()
    build, start, *_ = re.findall(r"```\w*\n(.*?)```", page, re.DOTALL)
    tag = build.split(" -t ")[1].split()[0]
    subprocess.run([*podman, "tag", image, f"docker.io/library/{tag}"], check=True)
    with tempfile.TemporaryDirectory() as temporary:
        checkout = Path(temporary)
        project = shutil.copytree(ROOT / "deploy/compose", checkout / "deploy/compose")
        socket, settings = checkout / "podman.sock", checkout / "containers.conf"
        settings.write_text(CONTAINERS_CONF)
        env = {
            "PATH": os.environ["PATH"],
            "HOME": temporary,
            "COMPOSE": str(install(folder)),
            "DOCKER_HOST": f"unix://{socket}",
            "CONTAINERS_CONF": str(settings),
        }

        def shell(commands: str, cwd: Path = project, check: bool = True) -> str:
            script = f'docker() {{ "$COMPOSE" "${{@:2}}"; }}\n{commands}'
            done = subprocess.run(["bash", "-ec", script], cwd=cwd, env=env, capture_output=True, text=True)
            assert not (check and done.returncode), f"{commands}: {done.stderr}"
            return done.stdout

        def have_shares() -> bool:
            # Each `exec` through Podman's socket would leave a process behind for five minutes.
            return shell("docker compose logs quotum").count('"share_received"') >= 3

        with subprocess.Popen([*podman, "system", "service", "--time=0", env["DOCKER_HOST"]], env=env) as service:
            try:
                until("Podman listens", socket.exists)
                shell(start, checkout)
                until("three replicas have shares", have_shares, 180)
                until("the requests fit into this minute", lambda: 1 < time.time() % 60 < 20, 120)
                output = shell(REQUESTS)
                assert output.split() == ["200"] * 6 + ["429"] * 3, output
                print(f"  {output}", flush=True)
            finally:
                (folder / "compose.log").write_text(shell("docker compose logs", check=False))
                shell("docker compose down", check=False)
                service.terminate()
