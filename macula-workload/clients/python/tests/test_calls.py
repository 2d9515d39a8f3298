"""Calls through lost sockets, moves and limits."""

import asyncio
import math
import time
from asyncio import create_task
from typing import Any

import pytest
from mock_gateway import Gateway, Peer, fails, now

from macula_client import (
    Call,
    Client,
)

WHOAMI = Call[str]("procedures/whoami")


def vote(body: object = None) -> Call[int]:
    return Call("entities/poll/Vote", "acme/lunch", body)


async def test_error_has_its_reference(app: Client, peer: Peer) -> None:
    call = create_task(app.call(vote(1), once="key", timeout=math.inf))
    await peer.expect(
        "call", id=1, to="acme/lunch", body=1, once="key", timeout_ms=pytest.approx(114_000, abs=1)
    )
    await peer.refuse("failed", id=1, may_have_run=True, reference="3f9c")
    assert (await fails("failed", call)).reference == "3f9c"


async def test_call_is_not_handled_again_after_an_outage(
    gateway: Gateway, app: Client, peer: Peer
) -> None:
    """socketio/socket.io#5334"""
    body = ["soup"]
    calls = asyncio.gather(*(app.call(vote(body)) for _ in range(3)))
    for id in (1, 2, 3):
        await peer.expect("call", id=id, done_below=1, resend=None)
    body.clear()
    await peer.send("reply", id=1, value=1)
    await peer.sync()
    peer = await gateway.cut(peer)
    for id in (2, 3):
        await peer.expect("call", id=id, done_below=2, resend=True, body=["soup"])
        await peer.send("reply", id=id, value=id)
    assert await calls == [1, 2, 3]


async def test_token_change_leaves_no_call_hanging(
    gateway: Gateway, app: Client, peer: Peer
) -> None:
    """cloudflare/partykit#403"""
    sent = create_task(app.call(vote(), timeout=3))
    await peer.expect("call")
    gateway.refusal = "unauthenticated"
    await peer.refuse("unauthenticated")
    await peer.websocket.close()
    await fails("unknown", sent)
    buffered = create_task(app.call(vote("buffered")))
    await fails("unauthenticated", app.call(vote(), timeout=1))
    gateway.refusal = None
    peer = await gateway.accept()
    await peer.expect("call", id=2, done_below=2, body="buffered", resend=None)
    await peer.send("reply", id=2, value=7)
    assert await buffered == 7


@pytest.mark.parametrize("value", [2**53, -(2**53), math.nan, -math.inf, b"", {1: 1}])
async def test_no_value_is_changed_silently(app: Client, peer: Peer, value: object) -> None:
    """near/near-sdk-js#296"""
    error = await fails("invalid", app.call(vote({"ids": [2**53 - 1, value]})))
    assert error.message.startswith("body.ids[1] ")
    await peer.sync()


async def test_frame_that_would_close_the_socket_is_not_sent(app: Client, peer: Peer) -> None:
    cycle: list[object] = []
    cycle.append(cycle)
    for body in ("é" * 2048, "\ud800", cycle):
        await fails("invalid", app.call(vote(body)))
    await peer.sync()


@pytest.mark.parametrize("close_code", [1000, 1009])
async def test_call_that_closes_the_socket_is_not_resent(
    gateway: Gateway, app: Client, peer: Peer, close_code: int
) -> None:
    call = create_task(app.call(vote()))
    await peer.expect("call")
    if close_code == 1000:
        await peer.refuse("invalid")
    await peer.websocket.close(close_code)
    await (await gateway.accept()).sync()
    await fails("unknown", call)


async def test_refused_resend_may_have_run(gateway: Gateway, app: Client, peer: Peer) -> None:
    call = create_task(app.call(vote()))
    await peer.expect("call")
    peer = await gateway.cut(peer)
    await peer.expect("call")
    await peer.refuse("overloaded", id=1)
    await fails("unknown", call)


async def test_call_is_not_resent_as_another_user(
    gateway: Gateway, app: Client, peer: Peer
) -> None:
    call = create_task(app.call(vote()))
    await peer.expect("call")
    gateway.ready["user"] = "bob"
    await (await gateway.cut(peer)).sync()
    await fails("unknown", call)
    assert app.user == "bob"


async def test_call_is_not_resent_after_the_device_has_slept(
    gateway: Gateway, app: Client, peer: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = create_task(app.call(vote()))
    await peer.expect("call")
    later = time.time() + 121
    monkeypatch.setattr(time, "time", lambda: later)
    await (await gateway.cut(peer)).sync()
    await fails("unknown", call)


async def test_calls_beyond_the_limit_wait_also_for_a_cancelled_one(gateway: Gateway) -> None:
    gateway.ready["calls_max"] = 1
    async with gateway.connect() as app:
        peer = await gateway.accept()
        first, second, third = (create_task(app.call(vote(at))) for at in range(3))
        await peer.expect("call", body=0)
        first.cancel()
        await fails("unavailable", app.call(vote(), timeout=1))
        await peer.sync()
        await peer.send("reply", id=1, value=1)
        await peer.expect("call", body=1)
    await fails("unknown", second)
    await fails("invalid", third)
    await fails("invalid", app.call(vote()))


async def test_drain_moves_calls_without_an_error(
    gateway: Gateway, app: Client, peer: Peer
) -> None:
    """tokio-rs/axum#3003"""
    procedure, entity = create_task(app.call(WHOAMI)), create_task(app.call(vote()))
    await peer.expect("call", id=1)
    await peer.expect("call", id=2)
    new = await gateway.move(peer)
    await new.expect("call", id=2, resend=True)
    await peer.refuse("unavailable", id=2)
    await peer.send("reply", id=1, value="ada")
    await peer.expect("closed")
    await new.send("reply", id=2, value=1)
    assert (await procedure, await entity) == ("ada", 1)


async def test_procedure_is_resent_when_its_old_socket_is_lost(
    gateway: Gateway, app: Client, peer: Peer
) -> None:
    call = create_task(app.call(WHOAMI))
    await peer.expect("call")
    new = await gateway.move(peer)
    await new.sync()
    await peer.websocket.close()
    await new.expect("call", id=1, resend=True)
    await new.send("reply", id=1, value="ada")
    assert await call == "ada"


@pytest.mark.parametrize("route", [vote(), WHOAMI])
async def test_call_leaves_a_paused_gateway_but_not_a_slow_one(
    gateway: Gateway, app: Client, peer: Peer, route: Call[Any]
) -> None:
    call = create_task(app.call(route, timeout=20))
    await asyncio.sleep(10)
    assert gateway.tokens == 1
    peer.answers_pings = False
    new = await gateway.accept()
    await new.expect("call", id=1, resend=True)
    await new.send("reply", id=1, value=1)
    assert await call == 1


async def test_long_frame_gets_more_time_on_each_new_socket(
    gateway: Gateway, app: Client, peer: Peer
) -> None:
    """socketio/socket.io#2666"""
    call = create_task(app.call(vote(), timeout=120))
    for heard_after, lifetime in ((0, 5), (0, 8), (13, 27), (0, 5)):
        began, peer.answers_pings = now(), False
        await asyncio.sleep(heard_after)
        await peer.send("pong")
        peer = await gateway.accept()
        assert now() - began == pytest.approx(lifetime, abs=1)
    await peer.expect("call", id=1)
    await peer.send("reply", id=1, value=1)
    assert await call == 1


async def test_queued_call_fails_with_the_limits_and_does_not_leave_too_late(
    gateway: Gateway,
) -> None:
    """centrifugal/centrifuge-js#23"""
    gateway.ready["calls_max"] = 1
    async with gateway.connect() as app:
        peer = await gateway.accept()
        first, second = (create_task(app.call(vote(at))) for at in range(2))
        await peer.expect("call")
        await asyncio.sleep(9.5)
        await peer.send("reply", id=1, value=1)
        assert await first == 1
        assert "frame_rate_max" in (await fails("unavailable", second)).message
        await peer.sync()
