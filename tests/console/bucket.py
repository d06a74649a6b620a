"""A minimal S3 server in memory, with one bucket."""

import contextlib
import http.server
import threading
from urllib.parse import parse_qs, urlsplit


class Handler(http.server.BaseHTTPRequestHandler):
    def answer(self, body):
        """Returns the status and the body of the response."""
        objects = self.server.objects
        target = urlsplit(self.path)
        name = target.path.removeprefix("/bucket").lstrip("/")
        if f"Credential={self.server.key_id}/" not in self.headers["authorization"]:
            return 403, b""
        if self.command == "PUT":
            objects[name] = body
        elif self.command == "DELETE":
            objects.pop(name, None)
        elif name:
            return (200, objects[name]) if name in objects else (404, b"")
        else:
            [prefix] = parse_qs(target.query).get("prefix", [""])
            time = "<LastModified>2026-01-01T00:00:00Z</LastModified>"
            rows = [
                f"<Contents><Key>{key}</Key><Size>{len(value)}</Size>{time}</Contents>"
                for key, value in sorted(objects.items())
                if key.startswith(prefix)
            ]
            return 200, f"<ListBucketResult>{''.join(rows)}</ListBucketResult>".encode()
        return 200, b""

    def respond(self):
        status, body = self.answer(self.rfile.read(int(self.headers.get("content-length", 0))))
        self.send_response_only(status)
        self.send_header("etag", '"0"')
        self.send_header("content-length", len(body))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_DELETE = respond


@contextlib.contextmanager
def running_bucket(key_id):
    """Serves the bucket `bucket` to the access key `key_id`. Yields the endpoint, and the objects by name."""
    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.objects = {}
        server.key_id = key_id
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", server.objects
        finally:
            server.shutdown()
