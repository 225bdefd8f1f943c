"""A running agent of release 0.8.0 starts `daemon.config_checker` by this name."""

from runpy import run_module

if __name__ == "__main__":
    run_module("primacy.daemon.config_checker", run_name="__main__", alter_sys=True)
