"""A client of a CSI plugin, on gRPC's own library."""

import grpc

messages = grpc.protos("csi.proto")
MULTI_NODE_READER_ONLY, MULTI_NODE_MULTI_WRITER, SINGLE_NODE_SINGLE_WRITER = 3, 5, 6
EPHEMERAL = {"csi.storage.k8s.io/ephemeral": "true"}
GIB, MIB = 1 << 30, 1 << 20


class Refused(Exception):
    def __init__(self, code, message):
        super().__init__(f"{code}: {message}")
        self.code, self.message = code, message


def capability(mode=MULTI_NODE_MULTI_WRITER, **mount):
    return {"mount": mount, "access_mode": {"mode": mode}}


def refused(code, words, call, *arguments, **fields):
    """Checks that a call fails with this code, and that its message has these words."""
    try:
        reply = call(*arguments, **fields)
    except Refused as error:
        assert error.code == code and (error.message or code == "UNIMPLEMENTED") and words in error.message, f"{arguments} {fields}: expected {code} with {words!r}, got {error}"
    else:
        raise AssertionError(f"{arguments} {fields}: expected {code}, got {reply!r}")


class Plugin:
    def __init__(self, socket):
        # Go's clients send this authority. With a pool of its own, it does not inherit the pauses of an earlier channel.
        options = {"grpc.default_authority": "localhost", "grpc.use_local_subchannel_pool": 1}
        options |= {f"grpc.{name}_reconnect_backoff_ms": 100 for name in ["initial", "max"]}
        self.channel = grpc.insecure_channel(f"unix://{socket}", options=list(options.items()))

    def call(self, method, limit=30, **fields):
        service = "Identity" if method.startswith(("GetPlugin", "Probe")) else "Node" if method.startswith("Node") else "Controller"
        request, response = (getattr(messages, method + end, messages.Empty) for end in ["Request", "Response"])
        send = self.channel.unary_unary(f"/csi.v1.{service}/{method}", request.SerializeToString, response.FromString)
        try:
            return send(request(**fields), timeout=limit, wait_for_ready=True)
        except grpc.RpcError as error:
            raise Refused(error.code().name, error.details()) from None

    def is_ready(self):
        try:
            return self.call("Probe").ready.value
        except Refused:
            return False

    def create(self, name, size=GIB, **fields):
        fields = {"capacity_range": {"required_bytes": size}, "volume_capabilities": [capability()]} | fields
        return self.call("CreateVolume", name=name, **fields).volume

    def expand(self, volume, size, **fields):
        return self.call("ControllerExpandVolume", volume_id=volume, capacity_range={"required_bytes": size}, **fields)

    def delete(self, volume):
        self.call("DeleteVolume", volume_id=volume)

    def publish(self, volume, target, **fields):
        self.call("NodePublishVolume", volume_id=volume, target_path=str(target), **{"volume_capability": capability()} | fields)
        return target

    def unpublish(self, volume, target):
        self.call("NodeUnpublishVolume", volume_id=volume, target_path=str(target))

    def stats(self, volume, target):
        return self.call("NodeGetVolumeStats", volume_id=volume, volume_path=str(target))
