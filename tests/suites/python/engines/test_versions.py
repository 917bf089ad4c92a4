"""TR10: an adapter refuses the versions of its engine with which it was not tested."""

import importlib
import pathlib
import re
import runpy
import sys

import pytest

PAGE = (pathlib.Path(__file__).parents[4] / "docs/use/serving.md").read_text()
INTERFACES = {"vLLM": "vllm.v1.kv_offload.base", "SGLang": "sglang.srt.mem_cache.hicache_storage"}
pytestmark = pytest.mark.parametrize(("engine", "supported"), [(it, re.search(rf"\n## {it} (\S+)\n", PAGE)[1]) for it in INTERFACES])


@pytest.fixture
def import_adapter(engine, monkeypatch):
    """Runs the module of the adapter as if its engine had another version."""
    importlib.import_module(INTERFACES[engine])

    def import_adapter(version):
        monkeypatch.setattr(f"{engine.lower()}.version.__version__", version)
        runpy.run_module(f"penstock.engines.{engine.lower()}")

    return import_adapter


def test_tr10_the_error_names_both_versions(engine, supported, import_adapter, monkeypatch):
    # Other versions may lack the modules that the adapter imports.
    monkeypatch.setitem(sys.modules, INTERFACES[engine], None)
    for version in "0.5.23", "0.35.0", "7.0.0", f"{supported}1.0", "dev":
        with pytest.raises(ImportError, match=re.escape(f"supports {engine} {supported}.x, but {version} is installed")):
            import_adapter(version)


def test_tr10_patch_releases_and_local_builds_are_accepted(supported, import_adapter):
    for ending in "", ".9", ".1.post1", ".0+cu130":
        import_adapter(supported + ending)


def test_tr10_a_variable_admits_other_versions(supported, import_adapter, monkeypatch):
    monkeypatch.setenv("PENSTOCK_UNTESTED_ENGINE", "1")
    import_adapter("7.0.0")
