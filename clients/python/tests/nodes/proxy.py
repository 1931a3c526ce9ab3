"""A gRPC proxy that passes calls on to a node, and serves streams of requests as a test wants."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import grpc

from quorate.v1.kv_pb2 import AnswerBatch, NumberedAnswer, RequestBatch
from quorate.v1.kv_pb2_grpc import KvStub

from .cluster import PATIENCE


class Proxy(grpc.GenericRpcHandler):
    """`serve` gets the batches of a stream and its context, and yields answers. `None`: UNIMPLEMENTED."""

    def __init__(self, target, serve):
        self._serve = serve
        self._node = grpc.insecure_channel(target, [("grpc.enable_http_proxy", 0)])
        self._kv = KvStub(self._node)
        # By default, the server would close the connection because of the client's pings.
        self._server = grpc.server(
            ThreadPoolExecutor(32), [self], options=[("grpc.http2.max_ping_strikes", 0)]
        )
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self.calls = Counter()
        self._server.start()

    def close(self):
        self._server.stop(None).wait()
        self._node.close()

    def answers(self, batch):
        """What the node answers to the requests of a batch."""
        return [self._answer(request) for request in batch.requests if not request.HasField("cancel")]

    def service(self, details):
        name = details.method.rpartition("/")[2]
        self.calls[name] += 1
        if name != "Requests":
            return grpc.unary_unary_rpc_method_handler(lambda *call: self._pass_on(details.method, *call))
        return self._serve and grpc.stream_stream_rpc_method_handler(
            lambda *call: self._serve(self, *call), RequestBatch.FromString, AnswerBatch.SerializeToString
        )

    def _pass_on(self, method, request, context):
        try:
            return self._node.unary_unary(method)(request, timeout=PATIENCE)
        except grpc.RpcError as error:
            context.set_trailing_metadata(error.trailing_metadata())
            context.abort(error.code(), error.details())

    def _answer(self, request):
        kind = request.WhichOneof("kind")
        call = {"get": self._kv.Get, "write": self._kv.Write}[kind]
        try:
            response = call(getattr(request, kind), timeout=PATIENCE)
        except grpc.RpcError as error:
            details = dict(error.trailing_metadata()).get("grpc-status-details-bin")
            return NumberedAnswer(number=request.number, failure={"details": details})
        return NumberedAnswer(number=request.number, **{kind: response})
