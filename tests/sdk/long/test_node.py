"""Runs the Node framework tests against a pod, as one unittest case."""

from __future__ import annotations

import os
import subprocess
import unittest

from pod import CREDENTIAL, Pod


class Node(unittest.TestCase):
    def test_node_frameworks(self) -> None:
        pod = Pod(os.environ["QUOTUM"])
        self.addCleanup(pod.end)
        environment = os.environ | {"PROXY": pod.proxy, "CREDENTIAL": CREDENTIAL}
        checks = os.path.join(os.environ["NODE_CHECKS"], "frameworks.test.mjs")
        command = ["node", "--test", "--test-reporter=spec", checks]
        self.assertEqual(subprocess.run(command, env=environment, timeout=300).returncode, 0)


if __name__ == "__main__":
    unittest.main(verbosity=2)
