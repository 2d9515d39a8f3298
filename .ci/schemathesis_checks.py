"""Check and hooks of `.ci/schemathesis`."""

from pathlib import Path
from typing import Any

import schemathesis
from schemathesis import Case, CheckContext, HookContext, Response

REASONS = Path(__file__).parent.parent / "macula-workload/src/admin/http/tests/state_refusals.txt"
STATE_REFUSALS = [line for line in REASONS.read_text().splitlines() if not line.startswith("#")]


@schemathesis.check
def form_is_accepted(_context: CheckContext, response: Response, _case: Case) -> None:
    """Fails for each status 4xx, unless the state of the node is the reason."""
    if 400 <= response.status_code < 500 and not any(reason in response.text for reason in STATE_REFUSALS):
        raise AssertionError("the document allows this request")


@schemathesis.hook
def before_call(_context: HookContext, _case: Case, kwargs: dict[str, Any]) -> None:
    """Ends each stream after its headers."""

    def end_stream(response: Any, **_options: Any) -> None:
        if response.headers.get("content-type") == "text/event-stream":
            response.raw.close()

    kwargs["hooks"] = {"response": end_stream}
