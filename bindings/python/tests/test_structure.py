"""The package's files depend on each other in one direction, and only through public names."""

import ast
import graphlib
from pathlib import Path

import quotum

FILES = {path.stem: ast.parse(path.read_text()) for path in Path(quotum.__file__).parent.glob("*.py")}


def own_imports(tree):
    return [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom) and node.level == 1]


def modules_of(node):
    return {node.module} if node.module else {alias.name for alias in node.names}


def test_no_files_import_each_other():
    needed = {name: set().union(*map(modules_of, own_imports(tree))) for name, tree in FILES.items()}
    assert "_admission" in needed["litellm"]
    graphlib.TopologicalSorter(needed).prepare()


def test_no_file_uses_a_private_name_of_another():
    for name, tree in FILES.items():
        imported = [alias.name for node in own_imports(tree) if node.module for alias in node.names]
        attributes = [node for node in ast.walk(tree) if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name)]
        read = [node.attr for node in attributes if node.value.id.startswith("_") and node.value.id in FILES]
        assert [one for one in imported + read if one.startswith("_") and not one.startswith("__")] == [], name
