"""Small files go to MinIO and come back, through a proxy that delays each request (protocol DS15, DS20)."""

import http.client
import os
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from aging import Measured
from suite import admin, isolate, penstock, seconds, until

FILES, DELAY = 320, 0.05
rounds, changed = [[]], threading.Condition()


def join_round(path):
    """Holds an upload until 32 are here, or for a second. So the count does not depend on the speed of the machine."""
    with changed:
        own = rounds[-1]
        own.append(path)
        changed.wait_for(lambda: len(own) == 32 or own is not rounds[-1], 1)
        if own is rounds[-1]:
            rounds.append([])
            changed.notify_all()


class Proxy(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def forward(self):
        if self.command == "PUT" and "/flat/" in self.path:
            join_round(self.path)
        time.sleep(DELAY)
        server = http.client.HTTPConnection("127.0.0.1", 9000)
        server.request(self.command, self.path, self.rfile.read(int(self.headers.get("content-length", 0))), dict(self.headers))
        reply = server.getresponse()
        body = reply.read()
        self.send_response_only(reply.status)
        for name, value in ({"Content-Length": len(body)} | dict(reply.getheaders())).items():
            if name != "Transfer-Encoding":
                self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_HEAD = do_POST = do_DELETE = forward


isolate()
ThreadingHTTPServer.request_queue_size = 256
threading.Thread(target=ThreadingHTTPServer(("127.0.0.1", 9050), Proxy).serve_forever, daemon=True).start()
Path("keys").write_text("[default]\naws_access_key_id = penstock\naws_secret_access_key = penstock\n")
bucket = {'buckets."s3://lake".endpoint': '"http://127.0.0.1:9050"', 'buckets."s3://lake".keys': f'"{os.path.abspath("keys")}"'}
with Measured("--storage", "1", "--bucket", mover=bucket | dict(upload_after_s=1)) as cluster:
    samples = {f"{it:03}-sample/data": os.urandom(10_000) for it in range(FILES)}
    for name, files in ("flat", {str(it): b"small" for it in [*range(FILES - 1), "_SUCCESS"]}), ("nested", samples):
        for key, data in files.items():
            (cluster.mount / name / key).parent.mkdir(parents=True, exist_ok=True)
            (cluster.mount / name / key).write_bytes(data)
        # Then all are finished at the first look.
        time.sleep(2)
        penstock("admin", "dataset", "upload", f"/{name}", f"s3://lake/{name}")
        print(f"{FILES} files, {name}: uploaded in {seconds(penstock, 'admin', 'dataset', 'wait', f'/{name}'):.1f} s")
    print(f"the flat ones took {len(rounds) - 1} rounds")
    assert rounds[-2] == ["/lake/flat/_SUCCESS"] and len(rounds) - 1 <= FILES // 32 + 3

    penstock("admin", "dataset", "add", "s3://lake/nested", "/back")
    for key, data in samples.items():
        assert (cluster.mount / "back" / key).read_bytes() == data
    shown = lambda: admin("dataset", "show", "/back")
    until("the report of the mount", lambda: shown()["read_bytes"] >= FILES * 10_000, pause=0.5)
    print(f"{shown()['missed_bytes'] // 10_000} of {FILES} samples were missed")
    assert shown()["missed_bytes"] <= FILES // 8 * 10_000
