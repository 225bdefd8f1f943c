"""A running agent of release 0.8.0 starts `operations.backup.proof_process` by this name."""

from runpy import run_module

if __name__ == "__main__":
    run_module("primacy.operations.backup.proof_process", run_name="__main__", alter_sys=True)
