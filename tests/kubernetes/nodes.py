"""The cluster's nodes: two that all scenarios share, and one more for each scenario that needs its own."""

import itertools
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from images import HERE, NAMES, Images
from shell import run, wait_for


class Node:
    def __init__(self, state: Path, images: Images, number: int, taint: str = "") -> None:
        run(HERE / "cluster/node", state, str(number), taint)
        self.name = f"n{number}"
        self.folder = state / self.name
        self.pid = int((self.folder / "pid").read_text())
        self.images, self.loaded = images, set()
        self.locks = {image: threading.Lock() for image in NAMES}
        self.is_on = True
        self.load("pause")

    def _ctr(self, *arguments: str | Path) -> None:
        run("nsenter", "--target", str(self.pid), "--net", "--mount", "--pid", "ctr", "--namespace", "k8s.io", *arguments)

    def load(self, image: str) -> None:
        with self.locks[image]:
            if image not in self.loaded:
                self._ctr("images", "import", self.images.archive(image))
                self.loaded.add(image)

    def load_as(self, image: str, reference: str) -> None:
        """Loads the image as if the node had pulled it from a registry."""
        self.load(image)
        with self.locks[image]:
            self._ctr("images", "tag", "--force", f"docker.io/library/{image}:local", reference)

    def kill(self, container: str, signal_name: str) -> None:
        """Signals the container's process from outside, as the OOM killer does."""
        self._ctr("tasks", "kill", "--signal", signal_name, container)

    def power_off(self) -> None:
        if self.is_on:
            self.is_on = False
            os.kill(self.pid, signal.SIGKILL)

    def reuse(self, address: str) -> None:
        """Waits until the CNI has released the address, and makes it the next one to be assigned."""
        leases = self.folder / "lib/cni/networks/pods"
        wait_for(f"the release of {address}", lambda: not (leases / address).exists())
        network, host = address.rsplit(".", 1)
        (leases / "last_reserved_ip.0").write_text(f"{network}.{int(host) - 1}")


class Cluster:
    def __init__(self, state: Path, images: Images) -> None:
        self.state, self.images = state, images
        with ThreadPoolExecutor() as pool:
            self.shared = list(pool.map(lambda number: Node(state, images, number), (1, 2)))
        self.numbers = itertools.count(3)

    def add_node(self, owner: str) -> Node:
        """Starts a node that accepts only pods with a toleration for `owner`."""
        return Node(self.state, self.images, next(self.numbers), f"owner={owner}:NoSchedule")
