"""A receiver of webhooks."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

SECRET = "hunter2"


class Chat:
    """Answers with `status`. `posts` has the headers and the body of each attempt."""

    def __init__(self):
        self.url = ""
        self.status = 200
        self.posts = []
        self.messages = []

    def take_alerts(self):
        """Return the alerts that were accepted since the last call."""
        messages, self.messages = self.messages, []
        return [alert for message in messages for alert in message["alerts"]]


@contextmanager
def running_chat():
    chat = Chat()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body, status = self.rfile.read(int(self.headers["Content-Length"])), chat.status
            if status == 200:
                chat.messages.append(json.loads(body))
            chat.posts.append((self.headers, body))
            self.wfile.write(f"HTTP/1.0 {status} Reply\r\n\r\nno hook at {self.path}".encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        chat.url = f"http://127.0.0.1:{server.server_port}/hooks/{SECRET}"
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield chat
        finally:
            server.shutdown()
            thread.join()
