"""The interpreter that runs a tree as a workflow, with the real forms of asyncio and AnyIO.

Whatever the workflow decides, such as the winner of a race, becomes the name of a step. A replay that decides
otherwise therefore causes an effect that no single run could have had beside the first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import anyio

import zcluster
from tests.generated.workflows.trees import Node
from zcluster.jobs.workflow.journal import Suspend

CHILD_LIMIT_S = 10**7


class Declined(Exception):
    pass


@zcluster.job
def echo(name: str) -> str:
    return name


def compensate(name: str, variant: int) -> Any:
    """Run a compensation. By its variant, it is plain or async, raises at first, or has a wait and a step."""
    run = zcluster.current_job()
    world = run.client.kv.store

    def undo() -> None:
        world.note("undoing", name)
        if variant % 5 == 0 and not world.count_failures(f"undo {name}"):
            world.note("failed", f"undo {name}")
            raise Declined(name)
        world.note("undone", name)

    async def undo_later() -> None:
        await run.aio.sleep(f"before undo {name}", 100)
        run.step(f"undo {name}", undo)

    async def undo_async() -> None:
        await asyncio.sleep(100)
        undo()

    return (undo, undo, undo_async, undo_later)[variant % 4]()


def renamed(node: Node, suffix: str) -> Node:
    return replace(node, name=node.name + suffix, parts=[renamed(part, suffix) for part in node.parts])


@dataclass
class Program:
    """One run of a tree.

    Attributes:
        note: takes the kind and the name of a `Note`, for the oracle.
        version: the deployed code: "first", "extended" with further calls, or "unfit STEP" with another result type.
        scale: multiplies all times.
        restarts: the job's argument, which each restart increases.
        failed_attempts: those since the history has begun.
        count_failures: returns how often the function of a step has raised an exception.
        limits_children: a blocking wait for a child has a timeout, as it must under one of asyncio.
    """

    run: Any
    note: Callable[[str, str], None]
    version: str = "first"
    scale: float = 1.0
    restarts: int = 0
    failed_attempts: int = 0
    count_failures: Callable[[str], int] = lambda name: 0
    limits_children: bool = True

    def __post_init__(self) -> None:
        self.always_note = self.note

    async def main(self, tree: Node) -> Any:
        try:
            result = await self.do(tree)
        except Exception as error:
            self.note("outcome", type(error).__name__)
            raise
        self.note("outcome", repr(result))
        self.note = lambda kind, name: None  # the branches that nobody has awaited are cancelled now
        return result

    async def do(self, node: Node) -> Any:
        try:
            return await getattr(self, "do_" + node.kind.replace(" ", "_"))(node)
        except Suspend:
            self.note("unwinding", node.name)
            raise

    def seconds(self, node: Node) -> float:
        return node.seconds * self.scale

    def effect(self, name: str) -> str:
        self.note("began", name)
        self.note("ended", name)
        return name

    def decide(self, node: Node, choice: object) -> str:
        name = f"{node.name} chose {choice}"
        self.note("called", name)
        return self.returned(self.run.step(name, self.effect, name))

    def returned(self, name: str) -> str:
        self.note("returned", name)
        return name

    # -- leaves -------------------------------------------------------------------------------------------------------
    async def work(self, node: Node) -> str:
        self.note("began", node.name)
        try:
            await asyncio.sleep(self.seconds(node))
        except asyncio.CancelledError:
            if node.kind == "slow cleanup":
                await asyncio.sleep(self.seconds(node) / 3)
            raise
        self.note("ended", node.name)
        if node.kind == "failing step":
            raise Declined(node.name)
        return node.name

    async def do_step(self, node: Node) -> str:
        self.note("called", node.name)
        result = await self.run.step(node.name, self.work, node)
        if self.version == "extended":
            await self.run.step(f"audit {node.name}", asyncio.sleep, 0)
            if node.kind == "slow cleanup":
                await self.run.sleep(f"rest {node.name}", 10)
        return self.returned(result)

    do_failing_step = do_slow_cleanup = do_step

    async def do_blocking_step(self, node: Node) -> str:
        def count() -> int:
            raise AssertionError("the unfit version is deployed only for stored steps")

        self.note("called", node.name)
        if self.version == f"unfit {node.name}":
            return self.run.step(node.name, count)
        return self.returned(self.run.step(node.name, self.effect, node.name))

    async def do_thread_step(self, node: Node) -> str:
        await self.do_step(replace(node, name=f"before {node.name}"))  # so that no two threads end at the same time
        self.note("called", node.name)
        return self.returned(await asyncio.to_thread(self.run.step, node.name, self.effect, node.name))

    async def do_sleep(self, node: Node) -> None:
        self.note("timed", node.name)
        await self.run.sleep(node.name, self.seconds(node))
        self.note("expired", node.name)

    async def do_blocking_sleep(self, node: Node) -> None:
        self.note("timed", node.name)
        self.run.sleep(node.name, self.seconds(node))
        self.decide(node, "to go on")
        self.note("expired", node.name)

    async def do_pause(self, node: Node) -> None:
        self.note("timed", node.name)
        await asyncio.sleep(self.seconds(node))
        self.note("expired", node.name)

    async def do_receive(self, node: Node) -> str:
        return self.decide(node, self.run.receive(node.name, self.seconds(node)))

    async def do_receive_in_a_step(self, node: Node) -> str:
        def ask() -> Any:
            return self.run.receive(node.name, self.seconds(node))

        async def ask_async() -> Any:
            return await self.run.aio.receive(node.name, self.seconds(node))

        if node.variant % 2:
            return self.decide(node, await self.run.step(f"ask {node.name}", ask_async))
        return self.decide(node, self.run.step(f"ask {node.name}", ask))

    async def do_child(self, node: Node) -> str:
        timeout = CHILD_LIMIT_S if self.limits_children else None
        return self.decide(node, self.run.enqueue(node.name, echo, node.name).result(timeout))

    # -- the explicit calls -------------------------------------------------------------------------------------------
    async def do_aio_sleep(self, node: Node) -> None:
        self.note("timed", node.name)
        await self.run.aio.sleep(node.name, self.seconds(node))
        self.note("expired", node.name)

    @contextmanager
    def listening(self, source: str) -> Iterator[None]:
        self.note("listening", source)
        try:
            yield
        except Exception, asyncio.CancelledError:
            self.note("deaf", source)
            raise
        self.note("deaf", source)

    def received(self, node: Node, message: str | None) -> str:
        if message is None:
            self.note("expired", node.name)
        else:
            self.always_note("received", f"{message} by {node.name}")
        return self.decide(node, message)

    async def do_aio_receive(self, node: Node) -> str:
        self.note("timed", node.name)
        with self.listening(node.mailbox):
            message = await self.run.aio.receive(node.mailbox, self.seconds(node) if node.variant % 3 else None)
        return self.received(node, message)

    async def do_kept_receive(self, node: Node) -> str:
        self.note("timed", node.name)
        return self.received(node, self.run.receive(node.mailbox, self.seconds(node), keep=True))

    async def do_aio_result(self, node: Node) -> str:
        self.note("timed", node.name)
        child = self.run.enqueue(node.name, echo, node.name)
        if node.variant % 4 == 0:
            await self.do_step(Node("step", f"beside {node.name}", node.seconds * (0.4, 1.3)[node.variant // 4 % 2]))
        try:
            with self.listening(node.name):
                timeout = (None, self.seconds(node) * 0.7, self.seconds(node) * 1.4)[node.variant % 3]
                result = await self.run.aio.result(child, timeout)
        except zcluster.Timeout:
            return self.decide(node, "not to wait")
        except zcluster.JobFailed as error:
            self.note("collected", node.name)
            raise Declined(node.name) from error
        self.note("expired", node.name)
        self.note("collected", node.name)
        return self.decide(node, result)

    do_failing_child = do_aio_result

    def end_try(self, node: Node) -> str:
        if self.count_failures(node.name) < node.failures:
            self.always_note("failed", node.name)
            raise Declined(node.name)
        self.note("ended", node.name)
        return node.name

    def try_blocking(self, node: Node) -> str:
        self.note("tried", node.name)
        return self.end_try(node)

    async def try_async(self, node: Node) -> str:
        self.note("tried", node.name)
        if node.kind == "undo in a step":
            self.register(node, f"{node.name} try {self.count_failures(node.name) if node.variant % 2 else 0}")
        await asyncio.sleep(self.seconds(node) / 2)
        return self.end_try(node)

    async def do_flaky_step(self, node: Node) -> str:
        self.note("called", node.name)
        return self.returned(await self.run.step(node.name, self.try_async, node))

    async def do_flaky_body(self, node: Node) -> None:
        """Raise outside any step, in the first attempts."""
        if self.failed_attempts < node.failures:
            raise Declined(node.name)

    async def do_retried_step(self, node: Node) -> str:
        self.note("called", node.name)
        view = self.run.options(**node.options._asdict())
        try:
            if node.kind == "retried blocking step":
                return self.returned(view.step(node.name, self.try_blocking, node))
            return self.returned(await view.step(node.name, self.try_async, node))
        except Declined:
            self.note("exhausted", node.name)
            raise

    do_retried_blocking_step = do_undo_in_a_step = do_retried_step

    def register(self, node: Node, effect: str) -> None:
        self.always_note("registering", effect)
        self.run.undo(node.name, compensate, effect, node.variant)
        self.always_note("registered", effect)

    async def do_undo(self, node: Node) -> str:
        self.register(node, node.name)
        return await self.do_step(node)

    async def do_restart(self, node: Node) -> None:
        if self.restarts <= node.variant % 2:
            self.always_note("outcome", "restart")
            self.run.restart(self.restarts + 1)

    # -- one after another --------------------------------------------------------------------------------------------
    async def do_sequence(self, node: Node) -> list:
        return [await self.do(part) for part in node.parts]

    async def do_loop(self, node: Node) -> list:
        return [await self.do(renamed(node.parts[0], f".{number}")) for number in range(2)]

    async def do_try(self, node: Node) -> Any:
        try:
            return await self.do(node.parts[0])
        except Exception as error:
            return [self.decide(node, type(error).__name__), await self.do(node.parts[1])]

    async def do_finally(self, node: Node) -> Any:
        try:
            return await self.do(node.parts[0])
        finally:
            await self.do(node.parts[1])

    async def do_catch_all(self, node: Node) -> Any:
        try:
            return await self.do_sequence(node)
        except BaseException as error:
            self.decide(node, type(error).__name__)
            raise

    # -- timeouts -----------------------------------------------------------------------------------------------------
    async def do_timeout(self, node: Node) -> list:
        limited = getattr(self, "within_" + node.kind)
        self.note("timed", node.name)
        try:
            result = await limited(node.parts[0], self.seconds(node))
        except TimeoutError:
            self.note("expired", node.name)
            return [self.decide(node, "the fallback"), await self.do(node.parts[1])]
        self.note("met", node.name)
        return [self.decide(node, "the result"), result]

    do_wait_for = do_timeout_at = do_call_later = do_fail_after = do_move_on_after = do_timeout

    async def within_wait_for(self, part: Node, seconds: float) -> Any:
        return await asyncio.wait_for(self.do(part), seconds)

    async def within_timeout(self, part: Node, seconds: float) -> Any:
        async with asyncio.timeout(seconds):
            return await self.do(part)

    async def within_timeout_at(self, part: Node, seconds: float) -> Any:
        async with asyncio.timeout_at(asyncio.get_running_loop().time() + seconds):
            return await self.do(part)

    async def within_call_later(self, part: Node, seconds: float) -> Any:
        async with asyncio.timeout(None) as limit:
            timer = asyncio.get_running_loop().call_later(seconds, limit.reschedule, 0)
            try:
                return await self.do(part)
            finally:
                timer.cancel()

    async def within_fail_after(self, part: Node, seconds: float) -> Any:
        with anyio.fail_after(seconds):
            return await self.do(part)

    async def within_move_on_after(self, part: Node, seconds: float) -> Any:
        with anyio.move_on_after(seconds):
            return await self.do(part)
        raise TimeoutError

    # -- branches -----------------------------------------------------------------------------------------------------
    async def branch(self, node: Node) -> list:
        try:
            return [node.name, await self.do(node)]
        except Declined, ExceptionGroup:
            return [node.name, "failed"]

    async def do_gather(self, node: Node) -> list:
        return await asyncio.gather(*map(self.do, node.parts))

    async def do_group(self, node: Node) -> list:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self.do(part)) for part in node.parts]
        return [task.result() for task in tasks]

    async def do_race(self, node: Node) -> str:
        tasks = [asyncio.create_task(self.branch(part)) for part in node.parts]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
        return self.decide(node, sorted(task.result()[0] for task in done))

    async def do_wait(self, node: Node) -> list:
        tasks = [asyncio.create_task(self.branch(part)) for part in node.parts]
        done, _ = await asyncio.wait(tasks, timeout=self.seconds(node))
        return [self.decide(node, [task in done for task in tasks]), await asyncio.gather(*tasks)]

    async def do_as_completed(self, node: Node) -> list:
        async def after_a_step(part: Node) -> list:  # asyncio starts these coroutines in an arbitrary order
            await self.do_step(Node("step", f"start {part.name}", part.seconds / 7))
            return await self.branch(part)

        results = []
        for future in asyncio.as_completed([after_a_step(part) for part in node.parts]):
            results.append(await future)
            self.decide(node, [name for name, _ in results])
        return results

    async def do_semaphore(self, node: Node) -> list:
        semaphore = asyncio.Semaphore(len(node.parts) - 1)
        order = []

        async def limited(part: Node) -> Any:
            async with semaphore:
                result = await self.do(part)
            order.append(part.name)
            return result

        results = await asyncio.gather(*map(limited, node.parts), return_exceptions=True)
        return [self.decide(node, order), [isinstance(result, BaseException) for result in results]]

    async def do_queue(self, node: Node) -> list:
        queue: asyncio.Queue[Node] = asyncio.Queue()
        results = []

        async def serve(number: int) -> None:
            while not queue.empty():
                part = await queue.get()
                self.decide(node, f"worker {number} for {part.name}")
                results.append(await self.branch(part))
                queue.task_done()

        for part in node.parts:
            queue.put_nowait(part)
        workers = [asyncio.create_task(serve(number)) for number in range(2)]
        try:
            await queue.join()
        finally:
            for worker in workers:
                worker.cancel()
        return list(results)
