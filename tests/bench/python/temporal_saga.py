"""The workflows of workflows.py for Temporal, whose classes must be defined at the top of a module."""

from datetime import timedelta

from temporalio import activity, workflow


@activity.defn
async def step(number: int) -> int:
    return number


@workflow.defn
class Saga:
    @workflow.run
    async def run(self, number: int) -> int:
        for _ in range(3):
            number = await workflow.execute_activity(
                step, number, start_to_close_timeout=timedelta(minutes=1)
            )
        return number


@workflow.defn
class Approval:
    approved = False

    @workflow.signal
    def approve(self) -> None:
        self.approved = True

    @workflow.run
    async def run(self, number: int) -> int:
        await workflow.execute_activity(step, number, start_to_close_timeout=timedelta(minutes=1))
        await workflow.wait_condition(lambda: self.approved, timeout=timedelta(days=1))
        return await workflow.execute_activity(step, number, start_to_close_timeout=timedelta(minutes=1))
