"""Builds the image of deploy/Dockerfile from an existing binary, without a registry. Load it with `docker load -i FILE`.

Usage: release/image.py BINARY LICENCES VERSION FILE. LICENCES is the folder that release/notices.py wrote.
The base layer holds Debian's libc and CA certificates, and no shell. mmdebstrap downloads the packages.
"""

from __future__ import annotations

import hashlib
import io
import json
import platform
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

# The binary and the packages are those of this machine. Images use Go's names for architectures.
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())

PACKAGES = "libc6,libgcc-s1,ca-certificates,base-files"

# The packages are unpacked but not installed, so this hook creates the certificate bundle.
BUNDLE = (
    'mkdir -p "$1/etc/ssl/certs" && cat "$1"/usr/share/ca-certificates/mozilla/*.crt >"$1/etc/ssl/certs/ca-certificates.crt"'
)


def layer_of(binary: Path) -> bytes:
    """Returns a layer with the command and its two names on the PATH. As `ratelimit` it is Envoy's rate limit service."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        entry = tarfile.TarInfo("quotum")
        entry.size, entry.mode = binary.stat().st_size, 0o755
        with binary.open("rb") as file:
            tar.addfile(entry, file)
        for name in ("bin/quotum", "bin/ratelimit"):
            link = tarfile.TarInfo(name)
            link.type, link.linkname = tarfile.SYMTYPE, "/quotum"
            tar.addfile(link)
    return layer.getvalue()


def licence_layer(folder: Path) -> bytes:
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        for name in ("LICENSE", "NOTICES"):
            content = (folder / name).read_bytes()
            entry = tarfile.TarInfo(f"licenses/{name}")
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    return layer.getvalue()


def digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def settings(layers: list[bytes]) -> bytes:
    """Returns the image configuration, which matches the last stage of deploy/Dockerfile."""
    runs = {
        "User": "65532:65532",
        "Entrypoint": ["/quotum"],
        "ExposedPorts": {"4000/tcp": {}, "9090/tcp": {}, "7946/udp": {}},
        "Env": ["PATH=/usr/bin:/bin"],
    }
    files = {"type": "layers", "diff_ids": [f"sha256:{digest(layer)}" for layer in layers]}
    return json.dumps({"architecture": ARCHITECTURE, "os": "linux", "config": runs, "rootfs": files}).encode()


def write(binary: Path, licences: Path, version: str, out: Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        base = Path(folder) / "base.tar"
        packages = ["--variant=extract", f"--include={PACKAGES}", f"--extract-hook={BUNDLE}"]
        subprocess.run(["mmdebstrap", "--quiet", *packages, "bookworm", base], check=True)
        layers = [base.read_bytes(), licence_layer(licences), layer_of(binary)]
    config = settings(layers)
    names = [f"{digest(layer)}.tar" for layer in layers]
    manifest = [{"Config": f"{digest(config)}.json", "RepoTags": [f"quotum:{version}"], "Layers": names}]
    files = {"manifest.json": json.dumps(manifest).encode(), f"{digest(config)}.json": config, **dict(zip(names, layers))}
    with tarfile.open(out, "w:gz", compresslevel=6) as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))


if __name__ == "__main__":
    write(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3], Path(sys.argv[4]))
