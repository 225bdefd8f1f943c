"""As `sitecustomize`, this makes each process append its imports to `imports.jsonl` beside it."""

import json
import os
import sys

_LOG = os.open(__file__.replace("sitecustomize.py", "imports.jsonl"), os.O_WRONLY | os.O_APPEND)
_FIRST_USER = os.getuid()


def _is_on_the_agents_loop():
    try:
        return any(task.get_name() == "agent" for task in sys.modules["asyncio"].all_tasks())
    except KeyError, AttributeError, RuntimeError:
        return False


class _Finder:
    def find_spec(self, name, *_):
        entry = {
            "module": name,
            "pid": os.getpid(),
            "program": " ".join(sys.orig_argv[1:5]),
            "on_agents_loop": _is_on_the_agents_loop(),
            "as_other_user": os.getuid() != _FIRST_USER,
        }
        os.write(_LOG, f"{json.dumps(entry)}\n".encode())


sys.meta_path.insert(0, _Finder())
