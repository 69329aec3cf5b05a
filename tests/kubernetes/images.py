"""Container images, built without a registry from files on this machine."""

import functools
import hashlib
import io
import json
import os
import re
import runpy
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import zipfile
from collections.abc import Iterable
from pathlib import Path

from shell import run

HERE = Path(__file__).resolve().parent
CHECKOUT = HERE.parents[1]
NAMES = ("pause", "quotum", "released", "axum", "fastapi", "litellm")
# The commit of 0.8.0. `run` builds its binary, and passes the path in QUOTUM_RELEASED.
RELEASED = "6cb9cc63"
CERTIFICATES = Path("/etc/ssl/certs/ca-certificates.crt")
# cluster/control-plane resolves this name to the mock in guide_traffic.py.
PROVIDER = "api.openai.com"


def libraries(programs: Iterable[Path]) -> dict[str, Path]:
    """Returns the system's shared libraries that the programs need, by their path in an image."""
    listed = subprocess.run(["ldd", *programs], capture_output=True, text=True).stdout
    return {path: Path(path) for path in re.findall(r"\s(/(?:usr/)?lib\S*) \(", listed)}


def layer(files: dict[str, Path]) -> bytes:
    """Returns a layer with these files and folders, readable by every user, and with a writable /tmp."""

    def readable(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.mode |= 0o555
        return entry

    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w", dereference=True, format=tarfile.GNU_FORMAT) as tar:
        temporary = tarfile.TarInfo("tmp")
        temporary.type, temporary.mode = tarfile.DIRTYPE, 0o1777
        tar.addfile(temporary)
        for name, source in files.items():
            tar.add(source, name.lstrip("/"), filter=readable)
    return content.getvalue()


class Images:
    """Archives of the images in NAMES, each with the tag `local`."""

    def __init__(self, quotum: Path, wheel: Path, example: Path, installed: Path, state: Path) -> None:
        self.quotum, self.wheel, self.example, self.installed, self.state = quotum, wheel, example, installed, state
        self.provider_certificate = state / "provider.crt"
        self.provider_key = state / "provider.key"

    def archive(self, name: str) -> Path:
        return self.state / f"{name}.tar"

    def build(self, name: str) -> None:
        self._write(self.archive(name), name, *self._content(name))

    def _content(self, name: str) -> tuple[list[bytes], dict]:
        if name == "pause":
            return [layer({"pause": Path(shutil.which("catatonit"))})], {"Entrypoint": ["/pause", "-P"], "User": "65535"}
        if name in ("quotum", "released"):
            binary = self.quotum if name == "quotum" else Path(os.environ["QUOTUM_RELEASED"])
            # The released image's top layer and settings, on this machine's libraries.
            release = runpy.run_path(str(CHECKOUT / "release/image.py"))
            base = layer(libraries([binary]) | {str(CERTIFICATES): self._trust_store})
            return [base, release["layer_of"](binary)], json.loads(release["settings"]([]))["config"]
        if name == "axum":
            return [layer({"proxy": self.example} | libraries([self.example]))], {"Entrypoint": ["/proxy"], "User": "65532"}
        return self._python(name)

    @functools.cached_property
    def _trust_store(self) -> Path:
        """Creates the mock provider's certificate, and returns a file with it and the system's certificates."""
        subject = ["-subj", f"/CN={PROVIDER}", "-addext", f"subjectAltName=DNS:{PROVIDER}"]
        files = ["-keyout", self.provider_key, "-out", self.provider_certificate]
        run("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-addext", "basicConstraints=CA:FALSE", *subject, *files)

        store = self.state / CERTIFICATES.name
        store.write_text(CERTIFICATES.read_text() + self.provider_certificate.read_text())
        return store

    def _python(self, environment: str) -> tuple[list[bytes], dict]:
        python, standard = Path(sys.executable).resolve(), Path(sysconfig.get_path("stdlib"))
        [packages] = (self.installed / environment).glob("lib/python*/site-packages")
        app = self.state / f"{environment}-app"
        with zipfile.ZipFile(self.wheel) as wheel:
            wheel.extractall(app)
        shutil.copy(HERE / "workloads/app.py", app)
        extensions = [path for folder in (standard, packages, app) for path in folder.rglob("*.so")]
        files = {str(python): python, str(standard): standard, "packages": packages, "app": app}
        programs = {f"/bin/{name}": Path(shutil.which(name)) for name in ("sh", "sleep")}
        files |= programs | {"/usr/bin/python": python, "/usr/local/bin/quotum": self._quotum_command()}
        config = {
            "User": "65532",
            "WorkingDir": "/tmp",
            "Entrypoint": [str(python)],
            "Env": ["PYTHONPATH=/app:/packages", "PYTHONUNBUFFERED=1", "HOME=/tmp", "USER=app"],
        }
        return [layer(files | libraries([python, *programs.values(), *extensions]))], config

    def _quotum_command(self) -> Path:
        """Writes the script that LiteLLM's image has as `quotum`."""
        [command] = re.findall(r"^RUN (printf .*) > /quotum", (CHECKOUT / "deploy/litellm/Dockerfile").read_text(), re.M)
        script = self.state / "quotum-command"
        script.write_text(run("sh", "-c", command))
        return script

    @staticmethod
    def _write(path: Path, name: str, layers: list[bytes], config: dict) -> None:
        files = {f"{number}.tar": content for number, content in enumerate(layers)}
        digests = [f"sha256:{hashlib.sha256(content).hexdigest()}" for content in layers]
        rootfs = {"type": "layers", "diff_ids": digests}
        settings = {"architecture": run("dpkg", "--print-architecture"), "os": "linux", "config": config, "rootfs": rootfs}
        manifest = [{"Config": "config.json", "RepoTags": [f"{name}:local"], "Layers": list(files)}]
        files |= {"config.json": json.dumps(settings).encode(), "manifest.json": json.dumps(manifest).encode()}
        with tarfile.open(path, "w") as tar:
            for file, content in files.items():
                entry = tarfile.TarInfo(file)
                entry.size = len(content)
                tar.addfile(entry, io.BytesIO(content))
