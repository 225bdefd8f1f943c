"""A running agent of release 0.8.0 starts `daemon.start_check` by this name."""

from runpy import run_module

if __name__ == "__main__":
    run_module("primacy.daemon.start_check", run_name="__main__", alter_sys=True)
