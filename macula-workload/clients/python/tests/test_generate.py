"""Generated modules, for schemas in the forms that schemars 1 writes."""

import subprocess
import sys
from pathlib import Path

import pytest

from macula_client.generate import Schema, generate

TEXT = {"type": "string"}
NULL = {"type": "null"}
U32 = {"type": "integer", "format": "uint32", "minimum": 0}


def ref(name: str) -> Schema:
    return {"$ref": f"#/definitions/{name}"}


def struct(**fields: object) -> Schema:
    return {"type": "object", "properties": fields, "required": list(fields)}


def variant(**fields: object) -> Schema:
    return struct(**fields) | {"additionalProperties": False}


def vec(item: Schema) -> Schema:
    return {"type": "array", "items": item}


def pair(*items: Schema) -> Schema:
    return {"type": "array", "items": list(items), "minItems": 2, "maxItems": 2}


DEFINITIONS = {
    "Suit": TEXT | {"enum": ["Red", "None"], "description": 'Has """quotes""" and \\N.'},
    "Step": {
        "oneOf": [
            TEXT | {"enum": ["New"]},
            TEXT | {"const": "Paying", "description": "Documented."},
            variant(Unpaid=struct(cents=U32)),
            variant(Moved=pair(U32, TEXT)),
        ]
    },
    "Tagged": {
        "oneOf": [struct(type=TEXT | {"const": "A"}, a=U32), struct(type=TEXT | {"const": "B"})]
    },
    "Flat": struct(id=U32) | {"oneOf": [struct(A=U32), struct(B=TEXT)]},
    "Wrapped": {
        "oneOf": [
            struct(type=TEXT | {"const": "A"}) | {"allOf": [ref("Call")]},
            struct(type=TEXT | {"const": "B"}) | {"allOf": [ref("Flat")]},
            struct(type=TEXT | {"const": "C"}) | {"allOf": [ref("Group")]},
        ]
    },
    "Group": struct(items=vec(ref("Wrapped"))),
    "Twice": struct(id=U32)
    | {
        "allOf": [
            {"oneOf": [struct(A=U32), struct(B=U32)]},
            {"anyOf": [struct(C=U32), struct(D=U32)]},
        ]
    },
    "Result_of_uint32_or_Suit": {"oneOf": [struct(Ok=U32), struct(Err=ref("Suit"))]},
    "Tree": struct(children=vec(ref("Tree")), next={"anyOf": [ref("Tree"), NULL]}),
    "Sum": {"oneOf": [variant(One=U32), variant(Add=pair(ref("Sum"), ref("Sum")))]},
    "Nested": {"anyOf": [U32, vec(ref("Nested"))]},
    "Mail": struct(**{"from": TEXT, "reply-to": {"anyOf": [ref("Mail"), NULL]}}),
    "Shadow": struct(list=vec(U32), str=TEXT, more=vec(TEXT), Suit=ref("Suit"), other=ref("Suit")),
    "Literal": struct(a=U32),
    "Call": struct(a=U32),
    "UnitInput": NULL,
    "PlayInput": struct(
        suit={"description": "Documented.", "allOf": [ref("Suit")]},
        note={"type": ["string", "null"]},
        count=U32 | {"default": 1},
    )
    | {"required": ["suit"]},
}

# Schema, a right value, and a wrong one.
BODIES: dict[str, tuple[Schema, object, object]] = {
    "field": (ref("PlayInput"), {"suit": "Red", "note": None}, {"suit": "Red", "cout": 1}),
    "default": (ref("PlayInput"), {"suit": "Red", "count": 2}, {"suit": "Red", "count": None}),
    "documented": (ref("PlayInput"), {"suit": "None"}, {"suit": "Blue"}),
    "unit_variant": (ref("Step"), "Paying", "Paid"),
    "struct_variant": (ref("Step"), {"Unpaid": {"cents": 1}}, {"Unpaid": {"cents": "1"}}),
    "tuple_variant": (ref("Step"), {"Moved": (1, "a")}, {"Moved": ("a", 1)}),
    "tagged": (ref("Tagged"), {"type": "A", "a": 1}, {"type": "A"}),
    "flattened": (ref("Flat"), {"id": 1, "A": 1}, {"A": 1}),
    "tagged_struct": (ref("Wrapped"), {"type": "A", "a": 1}, {"a": 1}),
    "tagged_enum": (ref("Wrapped"), {"type": "B", "id": 1, "A": 1}, {"type": "B", "id": 1}),
    "tagged_group": (ref("Wrapped"), {"type": "C", "items": []}, {"type": "C", "items": [1]}),
    "two_flattened": (ref("Twice"), {"id": 1, "B": 1, "C": 1}, {"id": 1, "B": 1}),
    "option": (vec(U32) | {"type": ["array", "null"]}, None, ["1"]),
    "options": (vec({"type": ["string", "null"]}), [None], None),
    "required_option": (struct(a={"type": ["string", "null"]}), {"a": None}, {}),
    "text_map": ({"type": "object", "additionalProperties": U32}, {"a": 1}, {"a": "1"}),
    "optional_map": ({"type": ["object", "null"], "additionalProperties": U32}, None, {"a": "1"}),
    "number_map": (
        {"type": "object", "additionalProperties": False, "patternProperties": {"^\\d+$": TEXT}},
        {"1": "a"},
        {"1": 1},
    ),
    "unique": (vec(U32) | {"uniqueItems": True}, [1], {1}),
    "time": (TEXT | {"format": "date-time"}, "2027-01-01T00:00:00Z", 1),
    "uuid": (TEXT | {"format": "uuid"}, "0", 1),
    "address": (TEXT | {"format": "ip"}, "::1", 1),
    "wide": (U32 | {"format": "uint128"}, 1, 1.5),
    "json": (struct(a=True), {"a": [1]}, {}),
    "tree": (ref("Tree"), {"children": [], "next": None}, {"children": [1], "next": None}),
    "recursive_enum": (ref("Sum"), {"Add": ({"One": 1}, {"One": 2})}, {"Add": (1, 2)}),
    "untagged": (ref("Nested"), [1, [2]], [["1"]]),
    "keyword": (ref("Mail"), {"from": "a", "reply-to": None}, {"from_": "a", "reply-to": None}),
    "shadow": (
        ref("Shadow"),
        {"list": [], "str": "", "more": [], "Suit": "Red", "other": "Red"},
        1,
    ),
    "typing_name": (ref("Literal"), {"a": 1}, {"b": 1}),
}

# Strict mypy reports each `type: ignore` on a line without an error.
PROGRAM = """
from typing import assert_type
from macula_client import Call, Client, Gap, JobContext
import api

def plain(job: api.Tree, cx: JobContext) -> str: return ""
async def awaited(job: api.Tree, cx: JobContext) -> str: return ""
async def wrong_output(job: api.Tree, cx: JobContext) -> int: return 1
def wrong_job(job: api.Mail, cx: JobContext) -> str: return ""

async def use(app: Client) -> None:
    outcome = await app.call(api.game_play_card("7", {"suit": "Red"}))
    if "Ok" in outcome:
        assert_type(outcome["Ok"], int)
    else:
        assert_type(outcome["Err"], api.Suit)
    assert_type(await app.call(api.enqueue_trim(1)), str)
    async for tree in app.follow(api.game_look_views("7")):
        assert_type(tree, api.Tree)
        tree["child"]  # type: ignore
    assert_type(await anext(app.follow(api.game_size("7"))), int)
    assert_type(await anext(app.follow(api.game_page("7", {"suit": "Red"}))), int)
    api.game_page("7", {"suit": "Blue"})  # type: ignore
    async with app.join(api.presence_of_game("7")) as game:
        assert_type((await anext(game))["ada"], int | None)
        game.set(1)
        game.set("1")  # type: ignore
    async with app.subscribe(api.news("news.acme")) as news:
        assert_type(await anext(news), str | Gap)
    await app.work(api.trim, plain)
    await app.work(api.trim, awaited)
    await app.work(api.trim, wrong_output)  # type: ignore
    await app.work(api.trim, wrong_job)  # type: ignore

assert api.game_look("7") == Call("entities/game/Look", "7")
assert api.import_() == Call("procedures/import")
assert api.list_() == Call("procedures/list")
assert api.route_2fa() == Call("procedures/2fa")
assert api.enqueue_trim(1) == Call("queues/trim", body=1)
"""


def python(*arguments: object, input: str = "") -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *map(str, arguments)]
    return subprocess.run(command, input=input, capture_output=True, text=True)


@pytest.fixture(autouse=True)
def package(monkeypatch: pytest.MonkeyPatch, pytestconfig: pytest.Config) -> None:
    monkeypatch.chdir(pytestconfig.rootpath)
    monkeypatch.setenv("PYTHONPATH", "src")


def test_module_runs_and_wrong_values_fail_in_mypy(tmp_path: Path) -> None:
    bodies = {name: schema for name, (schema, _, _) in BODIES.items()}
    bodies |= dict.fromkeys(["import", "list", "2fa"], NULL)
    play = struct(body=ref("PlayInput"), value=ref("Result_of_uint32_or_Suit"))
    maybe = {"type": ["integer", "null"]}
    schema = struct(
        entities=struct(game=struct(PlayCard=play, Look=struct(body=ref("UnitInput"), value=U32))),
        procedures=struct(**{name: struct(body=of, value=True) for name, of in bodies.items()}),
        queues=struct(trim=struct(body=U32, value=TEXT)),
        views=struct(
            game=struct(
                Look=struct(value={"anyOf": [ref("Tree"), NULL]}),
                Size=struct(value={"type": ["integer", "null"]}),
                Page=struct(body=ref("PlayInput"), value=U32),
            )
        ),
        presence=struct(
            game=struct(body=maybe, value={"type": "object", "additionalProperties": maybe})
        ),
        topics=struct(**{"news.*": struct(value=TEXT)}),
        work=struct(trim=struct(body=TEXT, value=ref("Tree"))),
    )
    (tmp_path / "api.py").write_text(generate(schema | {"definitions": DEFINITIONS}))
    calls = (
        f"api.{name}({right!r})\napi.{name}({wrong!r})  # type: ignore\n"
        for name, (_, right, wrong) in BODIES.items()
    )
    program = tmp_path / "program.py"
    program.write_text(PROGRAM + "".join(calls))
    for run in (python("-m", "mypy", program), python(program)):
        assert run.returncode == 0, run.stdout + run.stderr


def test_gateway_without_routes_gives_a_module() -> None:
    exec(generate(struct()), {})


@pytest.mark.parametrize("input", ["", "[]"])
def test_other_input_is_refused(input: str) -> None:
    run = python("-m", "macula_client.generate", input=input)
    assert (run.returncode, run.stdout) == (1, "")
    assert run.stderr.startswith("the input is not")
