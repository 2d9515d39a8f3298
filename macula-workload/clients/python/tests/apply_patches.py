"""Applies the patches that a test of the gateway has made.

usage: python apply_patches.py CASES
"""

import importlib
import json
import sys
from pathlib import Path
from types import ModuleType

# The patches need no dependency, so they are imported without the rest of the package.
package = ModuleType("macula_client")
package.__path__ = [str(Path(__file__).parent.parent / "src" / "macula_client")]
sys.modules["macula_client"] = package
patched = importlib.import_module("macula_client._json").patched

lines = Path(sys.argv[1]).read_text(encoding="utf-8").strip().split("\n")
for line in lines:
    case = json.loads(line)
    assert patched(case["old"], case["ops"]) == case["new"], line
print(len(lines))
