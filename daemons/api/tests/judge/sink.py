"""The webhook of a business backend: answers 200 and keeps what it hears."""

import http.server
import json
import re
import threading
import urllib.parse
from typing import Any


class Sink:
    """Listens on a free port of its own."""

    def __init__(self) -> None:
        self.entries: list[dict[str, Any]] = []
        self.lock = threading.Lock()
        sink = self

        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_POST(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))))
                query = urllib.parse.parse_qs(urllib.parse.urlsplit(self.path).query)
                sink.keep(query.get("event", ["?"])[0], self.headers.get("Content-Type", ""), body)
                self.send_response(200)
                self.send_header("Content-Length", "0")
                self.end_headers()

            def log_message(self, *_: object) -> None:
                pass

        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.port: int = server.server_port
        threading.Thread(target=server.serve_forever, daemon=True).start()

    def keep(self, event: str, kind: str, body: Any) -> None:
        common = {"event": event, "body": "array" if isinstance(body, list) else "object", "type": kind}
        with self.lock:
            self.entries += [{**common, "entry": entry} for entry in (body if isinstance(body, list) else [body])]

    def take(self, prefix: str) -> list[dict[str, Any]]:
        """Entries that name an id with this prefix. They are kept no longer."""
        with self.lock:
            mine = [entry for entry in self.entries if names(entry["entry"], prefix)]
            self.entries = [entry for entry in self.entries if entry not in mine]
        return mine


def names(value: Any, prefix: str) -> bool:
    """True when a text in `value` has a word that begins with `prefix`."""
    if isinstance(value, dict):
        return any(names(item, prefix) for item in value.values())
    if isinstance(value, list):
        return any(names(item, prefix) for item in value)
    return isinstance(value, str) and re.search(rf"(?<![A-Za-z0-9]){prefix}", value) is not None
