"""Waiting and background work."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine


async def until(holds: Callable[[], Awaitable[bool]], pause_seconds: float = 0.2) -> None:
    """The time limit of the phase ends a wait that lasts too long."""
    while not await holds():
        await asyncio.sleep(pause_seconds)


class Background:
    """Tasks that go on until they are cancelled. The failure of one ends the run."""

    def __init__(self, group: asyncio.TaskGroup) -> None:
        self.group = group
        self.running: set[asyncio.Task[None]] = set()

    def spawn(self, work: Coroutine[None, None, None]) -> None:
        task = self.group.create_task(work)
        self.running.add(task)
        task.add_done_callback(self.running.discard)

    def cancel(self) -> None:
        for task in self.running:
            task.cancel()
