"""Check and HTTP client of `.ci/schemathesis`."""

from io import BytesIO
from pathlib import Path
from typing import Any

import requests
import schemathesis
from schemathesis import Case, CheckContext, Response
from urllib3 import HTTPResponse

SEND = requests.Session.send
REASONS = Path(__file__).parent.parent / "macula-workload/operations/src/admin/http/tests/state_refusals.txt"
STATE_REFUSALS = [line for line in REASONS.read_text().splitlines() if not line.startswith("#")]


@schemathesis.check
def form_is_accepted(_context: CheckContext, response: Response, _case: Case) -> None:
    """Fails for each status 4xx, unless the state of the node is the reason."""
    if 400 <= response.status_code < 500 and not any(reason in response.text for reason in STATE_REFUSALS):
        raise AssertionError("the document allows this request")


def send(session: requests.Session, request: requests.PreparedRequest, **options: Any) -> requests.Response:
    """Waits neither for the end of a stream nor for a host of entities, which the node never gets."""
    needs_host = request.method != "GET" and request.path_url.startswith("/api/v1/entit")
    try:
        response = SEND(session, request, **{**options, "stream": True, "timeout": 0.2 if needs_host else 60})
    except requests.ReadTimeout:
        if not needs_host:
            raise
        # The node checks the form before it waits. This is its response after 10 to 50 seconds.
        response = requests.Response()
        response.request, response.status_code = request, 503
        body = b'{"error": "no node hosts the kind", "code": "unavailable", "may_have_run": false}'
        response.raw = HTTPResponse(BytesIO(body), {"content-type": "application/json"}, preload_content=False)
    if response.headers.get("content-type") == "text/event-stream":
        response.raw.close()
    return response


requests.Session.send = send  # type: ignore[assignment]
