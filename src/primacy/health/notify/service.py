"""The side process that sends notifications. It runs on every node of a cluster with `[notify]`."""

from primacy.errors import PrimacyError
from primacy.health.notify.notifier import IDLE_ROUND_S, Notifier
from primacy.health.notify.trial import answer_trials
from primacy.node.components import Components, store_client
from primacy.node.service_port import ServicePort
from primacy.runtime.tasks import background
from primacy.telemetry import Event


async def serve(parts: Components, _port: ServicePort | None) -> None:
    async with store_client(parts.config, parts.clock, near=parts.node) as store:
        notifier = Notifier(parts, store)
        # A trial is a request of `primacy notify test`. Failed deliveries are retried after one.
        async with background(parts.events, answer_trials(parts, store, notifier.retry_soon)):
            while True:
                pause_s = IDLE_ROUND_S
                try:
                    pause_s = await notifier.run_round()
                except (PrimacyError, OSError) as error:
                    parts.events(
                        Event("service-failed", {"service": "notify", "reason": str(error)})
                    )
                await parts.clock.sleep(pause_s)
