"""The lab's worker process: reads a script from standard input and writes its recording as JSON.

An invalid script gives exit code 2, with the reason on standard output.
"""

import sys

import msgspec

from primacy.errors import Rejected
from primacy.sim.lab.recording import record
from primacy.sim.lab.scripts import DURATION_MAX_S, SCENARIOS, Script


def main() -> int:
    try:
        script = msgspec.json.decode(sys.stdin.buffer.read(), type=Script)
        recording = msgspec.structs.asdict(record(script))
    except (msgspec.DecodeError, UnicodeError, Rejected) as error:
        sys.stdout.buffer.write(str(error).encode())
        return 2
    context = {"script": script, "scenarios": SCENARIOS, "duration_max_s": DURATION_MAX_S}
    sys.stdout.buffer.write(msgspec.json.encode(context | recording))
    return 0


if __name__ == "__main__":
    sys.exit(main())
