"""The steps of each kind of upgrade job.

- An automatic minor update (`METHOD`) restarts one server, or switches over.
- A rolling upgrade restarts the servers in turn with the new programs.
- Any other upgrade pauses writes and converts the data. One replica is *held* at the old version,
  until a later job either finishes the upgrade or rolls it back.

`polling` makes a step of a function that is called until its work is done.
docs/contributors/protocols/upgrade.md explains why the steps are safe.
"""

from collections.abc import Sequence

from primacy.config import Config
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Job, Step
from primacy.operations.upgrade.converting import Converting
from primacy.operations.upgrade.rolling import Rolling
from primacy.operations.upgrade.rolling_back import RollingBack
from primacy.operations.upgrade.updating import METHOD, Updating


def job_steps(config: Config, store: DeclaredStore, job: Job) -> Sequence[Step]:
    if job.params.get("method") == METHOD:
        return Updating(config, store, job).steps()
    if job.params.get("method") == "rolling":
        rolling = Rolling(config, store, job)
        steps = [
            Step("Upgrade the replicas", rolling.polling(rolling.replicas), undo=rolling.withdraw),
            Step("Switch over and upgrade the former primary", rolling.polling(rolling.primary)),
        ]
        return steps + (rolling.backup_steps() if job.params["is_major"] else [])
    converting = Converting(config, store, job)
    polling = converting.polling
    if job.params["action"] == "finish":
        return [Step("Upgrade the held replica", polling(converting.finish), is_irreversible=True)]
    if job.params["action"] == "rollback":
        return RollingBack(config, store, job).steps()
    return [
        Step("Prepare the nodes", polling(converting.prepare), undo=polling(converting.cancel)),
        Step("Pause writes and upgrade the data", polling(converting.upgrade)),
        Step("Gather statistics", polling(converting.analyze), is_irreversible=True),
        *converting.backup_steps(),
    ]
