"""A loopback OTLP receiver, and queries on the spans that it has received."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc
from opentelemetry.proto.trace.v1 import trace_pb2

KINDS = {1: "", 2: "server ", 3: "client "}


@dataclass(frozen=True)
class Span:
    proto: trace_pb2.Span
    resource: dict
    attributes: dict

    @property
    def label(self) -> str:
        return KINDS[self.proto.kind] + self.proto.name.removeprefix("raftalloc.api.v1.")

    @property
    def links(self) -> set[bytes]:
        return {link.span_id for link in self.proto.links}


def decode(attributes) -> dict:
    return {each.key: getattr(each.value, each.value.WhichOneof("value")) for each in attributes}


class Receiver(trace_service_pb2_grpc.TraceServiceServicer):
    def __init__(self) -> None:
        self.endpoint = ""
        self.spans: list[Span] = []

    def Export(self, request, context):  # noqa: N802
        for group in request.resource_spans:
            resource = decode(group.resource.attributes)
            for scope in group.scope_spans:
                self.spans += [
                    Span(each, resource, decode(each.attributes)) for each in scope.spans
                ]
        return trace_service_pb2.ExportTraceServiceResponse()

    def find(self, label: str, trace_id: bytes | None = None) -> list[Span]:
        return [
            span
            for span in self.spans
            if span.label == label and trace_id in (None, span.proto.trace_id)
        ]

    def ancestry(self, span: Span) -> list[Span]:
        """Return the path from the root to `span`, or nothing while a part is missing."""
        by_id = {each.proto.span_id: each for each in self.spans}
        path = [span]
        while parent := path[0].proto.parent_span_id:
            if parent not in by_id:
                return []
            path.insert(0, by_id[parent])
        return path

    def paths(self, root: str, leaf: str) -> list[list[Span]]:
        """Return the complete paths between spans with these labels."""
        paths = map(self.ancestry, self.find(leaf))
        return [path for path in paths if path and path[0].label == root]


@contextmanager
def grpc_receiver():
    receiver = Receiver()
    with ThreadPoolExecutor(2) as threads:
        server = grpc.server(threads)
        trace_service_pb2_grpc.add_TraceServiceServicer_to_server(receiver, server)
        receiver.endpoint = f"http://127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        try:
            yield receiver
        finally:
            server.stop(None).wait()


@contextmanager
def http_receiver():
    receiver = Receiver()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            assert self.path == "/v1/traces"
            body = self.rfile.read(int(self.headers["Content-Length"]))
            receiver.Export(trace_service_pb2.ExportTraceServiceRequest.FromString(body), None)
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        receiver.endpoint = f"http://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield receiver
        finally:
            server.shutdown()
            thread.join()
