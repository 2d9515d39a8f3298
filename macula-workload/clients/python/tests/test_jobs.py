"""Output, results and cancellation of jobs."""

import asyncio
from typing import Any

import pytest
from mock_gateway import Gateway, Peer, fails
from test_worker import working

from macula_client import Call, Client, Gap, JobContext, JobOutput, JobResult, MaculaError, Restart
from macula_client._pacer import OutputPacer
from macula_client.generate import generate

OUTPUT = JobOutput[str]("outputs/chat", "chat-1")
RESULT = JobResult[int]("results/chat", "chat-1")


async def test_output_begins_again(gateway: Gateway, app: Client, peer: Peer) -> None:
    items = app.output(OUTPUT, items_max=2)
    first = asyncio.ensure_future(anext(items))
    id = await peer.opened(route="outputs/chat", to="chat-1")
    await peer.send("message", id=id, value="a")
    assert await first == "a"

    await peer.send("restart", id=id)
    await peer.send("message", id=id, value="b")
    assert [await anext(items), await anext(items)] == [Restart(), "b"]

    peer = await gateway.cut(peer)
    id = await peer.opened()
    for value in "bcd":
        await peer.send("message", id=id, value=value)
    await peer.send("reply", id=id, value=None)
    await peer.sync()
    await (await gateway.cut(peer)).sync()
    assert [item async for item in items] == [Restart(), Gap(), "c", "d"]


async def test_result_outlasts_a_socket(gateway: Gateway, app: Client, peer: Peer) -> None:
    result = asyncio.create_task(app.result(RESULT))
    await peer.opened()
    peer = await gateway.cut(peer)
    await peer.send("reply", id=await peer.opened(), value=7)
    assert await result == 7

    result = asyncio.create_task(app.result(RESULT))
    await peer.refuse("conflict", id=await peer.opened())
    await fails("conflict", result)


@pytest.mark.parametrize("takes_output", [True, False])
async def test_items_precede_the_result_in_batches(gateway: Gateway, takes_output: bool) -> None:
    async def handler(job: int, cx: JobContext) -> int:
        for item in ["a", None, "b" * 3000, "c" * 3000]:
            cx.emit(item)
        for refused in [b"bytes", "d" * 5000]:
            with pytest.raises(MaculaError):
                cx.emit(refused)
        return job

    gateway.ready["revision"] = 2 if takes_output else 1
    async with gateway.connect() as app, working(app, peer := await gateway.accept(), handler):
        if takes_output:
            await peer.expect("emit", id=1, claim=1, items=["a", None, "b" * 3000])
            await peer.expect("emit", items=["c" * 3000])
        await peer.expect("result", body=1)


async def test_ended_attempts_delay_no_output() -> None:
    pacer = OutputPacer()
    sent = asyncio.Event()

    def flush() -> bool:
        sent.set()
        return True

    pacer.add(lambda: True)
    # With a turn for each, these attempts would take a quarter of an hour.
    for _ in range(100_000):
        pacer.add(lambda: False)
    pacer.add(flush)
    assert not sent.is_set()
    await asyncio.wait_for(sent.wait(), 60)


async def test_thread_emits_until_it_is_cancelled(gateway: Gateway) -> None:
    loop = asyncio.get_running_loop()
    was_cancelled = loop.create_future()

    def handler(job: int, cx: JobContext) -> None:
        cx.emit("begun")
        is_cancelled = cx.wait_cancelled(10)
        cx.emit("late")
        loop.call_soon_threadsafe(was_cancelled.set_result, is_cancelled)

    gateway.ready["revision"] = 2
    async with gateway.connect() as app, working(app, peer := await gateway.accept(), handler):
        await peer.expect("emit", items=["begun"])
        await peer.send("abort", id=1, claim=1)
        assert await was_cancelled
        await peer.sync()


def test_routes_of_jobs_are_generated() -> None:
    def group(**types: str) -> object:
        parts = {part: {"type": name} for part, name in types.items()}
        return {"properties": {"chat": {"properties": parts}}}

    groups = {
        "outputs": group(value="string"),
        "results": group(value="integer"),
        "cancellations": group(body="string", value="boolean"),
    }
    api: dict[str, Any] = {}
    exec(generate({"properties": groups}), api)
    assert api["output_of_chat"]("chat-1") == OUTPUT
    assert api["result_of_chat"]("chat-1") == RESULT
    assert api["cancel_chat"]("chat-1") == Call("cancellations/chat", body="chat-1")
