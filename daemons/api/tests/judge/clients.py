"""Small WuKongIM clients: JSON-RPC over TCP and WebSocket, WKProto over TCP.

Each one logs in, acknowledges what it receives, and keeps every frame as a plain dict with its kind under "frame".
"""

import base64
import hashlib
import json
import os
import socket
import struct
import threading
import time
from collections.abc import Iterator
from typing import Any

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

Frame = dict[str, Any]


class Client:
    """What all clients share: a thread that reads, and the frames it has read."""

    def __init__(
        self, address: str, uid: str, token: str = "", flag: int = 0, device: str = "", ack: bool = True, version: int = 5
    ) -> None:
        self.uid, self.token, self.flag, self.ack, self.version = uid, token, flag, ack, version
        self.device = device or f"dev-{uid}-{flag}"
        self.frames: list[Frame] = []
        self.taken = 0
        self.closed = False
        self.changed = threading.Condition()
        host, port = address.rsplit(":", 1)
        self.socket = socket.create_connection((host, int(port)), 30)
        self.socket.settimeout(None)
        self.buffer = b""
        self.sequence = 0
        self.write_lock = threading.Lock()

    def start(self) -> None:
        """Logs in. The answer is the first frame."""
        threading.Thread(target=self._read, daemon=True).start()
        self.log_in()

    def log_in(self) -> None:
        raise NotImplementedError

    def send(self, channel: str, kind: int, payload: bytes, flags: list[str], extra: dict[str, Any]) -> None:
        raise NotImplementedError

    def ping(self) -> None:
        raise NotImplementedError

    def acknowledge(self, frame: Frame) -> None:
        raise NotImplementedError

    def decode(self) -> Iterator[Frame]:
        """Takes whole frames out of the buffer."""
        raise NotImplementedError

    def _read(self) -> None:
        try:
            while data := self.socket.recv(65536):
                self.buffer += data
                for frame in self.decode():
                    self._keep(frame)
        except OSError:
            pass  # the connection has ended
        except (ValueError, struct.error) as error:
            self._keep({"frame": "not readable", "text": repr(error)})
        self.close()
        self._keep({"frame": "closed"})

    def _keep(self, frame: Frame) -> None:
        if self.ack and frame["frame"] == "recv":
            self.acknowledge(frame)
        with self.changed:
            self.frames.append(frame)
            self.changed.notify_all()

    def take(self, count: int, timeout: float, quiet: float = 0.35) -> list[Frame]:
        """Frames since the last call: waits for `count` of them, then `quiet` seconds for surplus ones."""
        with self.changed:
            self.changed.wait_for(lambda: len(self.frames) - self.taken >= count, timeout)
        time.sleep(quiet)
        with self.changed:
            new = self.frames[self.taken :]
            # The server closes some time after a kick: that is for the look which waits for it.
            if len(new) > count and new[-1]["frame"] == "closed" and "disconnect" in (frame["frame"] for frame in self.frames):
                new.pop()
            self.taken += len(new)
        return new

    def close(self) -> None:
        try:
            self.socket.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass  # the other side was first
        self.socket.close()

    def write(self, data: bytes) -> None:
        with self.write_lock:
            self.socket.sendall(data)


class JsonClient(Client):
    """JSON-RPC over TCP."""

    def call(self, method: str, params: dict[str, Any], is_request: bool = True) -> None:
        message: dict[str, Any] = {"jsonrpc": "2.0", "method": method, "params": params}
        if is_request:
            self.sequence += 1
            message["id"] = str(self.sequence)
        self.put(json.dumps(message, ensure_ascii=False).encode())

    def put(self, text: bytes) -> None:
        self.write(text)

    def log_in(self) -> None:
        who = {"uid": self.uid, "token": self.token, "deviceId": self.device, "deviceFlag": self.flag}
        self.call("connect", {**who, "clientTimestamp": int(time.time() * 1000)})

    def send(self, channel: str, kind: int, payload: bytes, flags: list[str], extra: dict[str, Any]) -> None:
        message = {
            "channelId": channel,
            "channelType": kind,
            "clientMsgNo": f"no-{self.uid}-{self.sequence}",
            "payload": base64.b64encode(payload).decode(),
            "header": {name: True for name in flags},
        }
        self.call("send", {**message, **extra})

    def ping(self) -> None:
        self.call("ping", {})

    def acknowledge(self, frame: Frame) -> None:
        ack = {"messageId": frame["messageId"], "messageSeq": frame["messageSeq"], "header": frame.get("header", {})}
        self.call("recvack", ack, is_request=False)

    def texts(self) -> Iterator[dict[str, Any]]:
        """Takes whole JSON texts out of the buffer; they follow one another without a separator."""
        decoder = json.JSONDecoder()
        while self.buffer:
            try:
                text = self.buffer.decode()
                value, end = decoder.raw_decode(text)
            except ValueError:
                return  # the rest is still on its way
            self.buffer = text[end:].lstrip().encode()
            yield value

    def decode(self) -> Iterator[Frame]:
        for value in self.texts():
            if "method" in value:
                yield {"frame": value["method"], **(value.get("params") or {})}
            elif "error" in value:
                yield {"frame": "error", "id": value.get("id"), **value["error"]}
            elif value.get("result"):
                yield {"frame": "result", "id": value.get("id"), **value["result"]}
            else:
                yield {"frame": "pong"}


class WebSocketClient(JsonClient):
    """JSON-RPC over WebSocket (RFC 6455, the client's side, without extensions)."""

    def start(self) -> None:
        key = base64.b64encode(os.urandom(16)).decode()
        head = ["GET / HTTP/1.1", "Host: judge", "Upgrade: websocket", "Connection: Upgrade"]
        head += [f"Sec-WebSocket-Key: {key}", "Sec-WebSocket-Version: 13"]
        self.socket.sendall("\r\n".join([*head, "", ""]).encode())
        answer = b""
        while b"\r\n\r\n" not in answer:
            data = self.socket.recv(4096)
            if not data:
                raise OSError("closed in the handshake")
            answer += data
        first_line = answer.split(b"\r\n")[0].decode()
        if " 101 " not in first_line:
            raise OSError(first_line)
        self.buffer = answer.split(b"\r\n\r\n", 1)[1]
        super().start()

    def put(self, text: bytes) -> None:
        mask = os.urandom(4)
        small = len(text) < 126
        size = struct.pack("!B", 0x80 | len(text)) if small else struct.pack("!BH", 0x80 | 126, len(text))
        self.write(b"\x81" + size + mask + bytes(byte ^ mask[i % 4] for i, byte in enumerate(text)))

    def texts(self) -> Iterator[dict[str, Any]]:
        while len(self.buffer) >= 2:
            size, start = self.buffer[1] & 0x7F, 2
            if size == 126:
                size, start = struct.unpack("!H", self.buffer[2:4].rjust(2, b"\0"))[0], 4
            elif size == 127:
                size, start = struct.unpack("!Q", self.buffer[2:10].rjust(8, b"\0"))[0], 10
            if len(self.buffer) < start + size:
                return
            opcode, body = self.buffer[0] & 15, self.buffer[start : start + size]
            self.buffer = self.buffer[start + size :]
            if opcode in (1, 2):
                yield json.loads(body)


class Fields:
    """Reads the fields of a WKProto frame one after the other."""

    def __init__(self, data: bytes) -> None:
        self.rest = data

    def number(self, code: str) -> int:
        size = struct.calcsize("!" + code)
        (value,) = struct.unpack("!" + code, self.rest[:size])
        self.rest = self.rest[size:]
        return int(value)

    def text(self) -> str:
        size = self.number("H")
        value, self.rest = self.rest[:size].decode(), self.rest[size:]
        return value


def text_field(value: str) -> bytes:
    data = value.encode()
    return struct.pack("!H", len(data)) + data


class BinaryClient(Client):
    """WKProto over TCP with encryption, as the published SDKs speak it."""

    FLAGS = {"noPersist": 1, "redDot": 2, "syncOnce": 4, "dup": 8}

    def log_in(self) -> None:
        self.private = X25519PrivateKey.generate()
        public = self.private.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
        names = [self.device, self.uid, self.token]
        now = struct.pack("!q", int(time.time() * 1000))
        key = text_field(base64.b64encode(public).decode())
        self.frame(1, 0, bytes([self.version, self.flag]) + b"".join(map(text_field, names)) + now + key)

    def frame(self, kind: int, flags: int, body: bytes) -> None:
        size, left = b"", len(body)
        while True:
            size += bytes([left & 127 | (128 if left > 127 else 0)])
            left >>= 7
            if not left:
                break
        self.write(bytes([kind << 4 | flags]) + size + body)

    def cipher(self) -> Cipher[modes.CBC]:
        return Cipher(algorithms.AES(self.key), modes.CBC(self.salt))

    def encrypt(self, data: bytes) -> bytes:
        pad = 16 - len(data) % 16
        worker = self.cipher().encryptor()
        return base64.b64encode(worker.update(data + bytes([pad]) * pad) + worker.finalize())

    def decrypt(self, data: bytes) -> bytes:
        worker = self.cipher().decryptor()
        plain = worker.update(base64.b64decode(data)) + worker.finalize()
        return plain[: -plain[-1]]

    def sign(self, *parts: object) -> str:
        return hashlib.md5(self.encrypt("".join(map(str, parts)).encode())).hexdigest()

    def send(self, channel: str, kind: int, payload: bytes, flags: list[str], extra: dict[str, Any]) -> None:
        self.sequence += 1
        number, sealed = extra.get("clientMsgNo", f"no-{self.uid}-{self.sequence}"), self.encrypt(payload)
        body = bytes([extra.get("setting", 0)]) + struct.pack("!I", self.sequence)
        body += text_field(number) + text_field(channel) + bytes([kind])
        if self.version >= 3:
            body += struct.pack("!I", extra.get("expire", 0))
        body += text_field(self.sign(self.sequence, number, channel, kind, sealed.decode())) + sealed
        self.frame(3, self.flag_bits(flags), body)

    def flag_bits(self, names: list[str]) -> int:
        return sum(self.FLAGS[name] for name in names)

    def ping(self) -> None:
        self.write(b"\x70")

    def acknowledge(self, frame: Frame) -> None:
        self.frame(6, self.flag_bits(frame["flags"]), struct.pack("!qI", int(frame["messageId"]), frame["messageSeq"]))

    def decode(self) -> Iterator[Frame]:
        while self.buffer:
            first = self.buffer[0]
            if first >> 4 == 8:  # PONG is one byte
                self.buffer = self.buffer[1:]
                yield {"frame": "pong"}
                continue
            size, at = 0, 1
            while True:
                if at >= len(self.buffer):
                    return
                byte = self.buffer[at]
                size |= (byte & 127) << 7 * (at - 1)
                at += 1
                if byte < 128:
                    break
            if len(self.buffer) < at + size:
                return
            body, self.buffer = self.buffer[at : at + size], self.buffer[at + size :]
            yield self.parse(first >> 4, first & 15, Fields(body))

    def parse(self, kind: int, low: int, body: Fields) -> Frame:
        flags = [name for name, bit in self.FLAGS.items() if low & bit]
        if kind == 2:
            return self.connack(has_version=bool(low & 1), body=body)
        if kind == 4:
            ack: Frame = {"frame": "sendack", "flags": flags, "messageId": str(body.number("q"))}
            ack.update(clientSeq=body.number("I"), messageSeq=body.number("I"), reasonCode=body.number("B"))
            return {**ack, "rest": len(body.rest)} if body.rest else ack
        if kind == 5:
            return self.recv(flags, body)
        if kind == 9:
            return {"frame": "disconnect", "reasonCode": body.number("B"), "reason": body.text()}
        if kind == 12:
            event = {"frame": "event", "id": body.text(), "type": body.text(), "timestamp": body.number("q")}
            return {**event, "data": body.rest.decode()}
        return {"frame": f"type {kind}", "body": body.rest.hex()}

    def connack(self, has_version: bool, body: Fields) -> Frame:
        frame: Frame = {"frame": "connack"}
        if has_version:
            frame["serverVersion"] = body.number("B")
        body.number("q")  # the difference of the clocks
        frame.update(timeDiff=0, reasonCode=body.number("B"))
        server, salt = body.text(), body.text()
        if server:
            shared = self.private.exchange(X25519PublicKey.from_public_bytes(base64.b64decode(server)[:32]))
            self.key = hashlib.md5(base64.b64encode(shared)).hexdigest()[:16].encode()
            self.salt = salt.encode()
        frame["keys"] = bool(server) and len(salt) == 16
        if body.rest:
            frame["nodeId"] = body.number("Q")
        return frame

    def recv(self, flags: list[str], body: Fields) -> Frame:
        setting, key, sender, channel, channel_type = (
            body.number("B"),
            body.text(),
            body.text(),
            body.text(),
            body.number("B"),
        )
        expire = body.number("I") if self.version >= 3 else 0
        number, message, sequence, stamp = body.text(), body.number("q"), body.number("I"), body.number("i")
        topic = body.text() if setting & 8 else ""
        sealed = body.rest.decode("latin1")
        signed = self.sign(message, sequence, number, stamp, sender, channel, channel_type, sealed)
        return {
            "frame": "recv",
            "flags": flags,
            "setting": setting,
            "fromUid": sender,
            "channelId": channel,
            "channelType": channel_type,
            "expire": expire,
            "clientMsgNo": number,
            "messageId": str(message),
            "messageSeq": sequence,
            "timestamp": stamp,
            "topic": topic,
            "payload": self.decrypt(body.rest).decode(errors="replace"),
            "msgKeyGood": key == signed,
        }


KINDS: dict[str, type[Client]] = {"json": JsonClient, "ws": WebSocketClient, "bin": BinaryClient}
