"""A load generator: many clients send the request on stdin at once for a few seconds, then count their responses.

``python crowd.py PORT CLIENTS SECONDS MANNER``. A client ``reads`` its answer and asks again; ``leaves`` after its first bytes and comes
back; or ``stays`` without reading more.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections import Counter
from contextlib import suppress

FIRST = 12  # bytes: HTTP/1.1 200


async def client(port: int, request: bytes, until: float, manner: str, seen: Counter[str]) -> None:
    while time.monotonic() < until:
        with suppress(OSError):
            reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=2**16)
            try:
                async with asyncio.timeout(until - time.monotonic()):
                    writer.write(request)
                    first = await reader.read(FIRST)
                    seen[first[-3:].decode() or "nothing"] += 1
                    if manner == "stays":
                        await asyncio.Event().wait()
                    while manner == "reads" and await reader.read(2**20):
                        pass
            except TimeoutError:
                seen["late"] += 1
            finally:
                writer.transport.abort()


async def main(port: str, clients: str, seconds: str, manner: str) -> None:
    request, seen = sys.stdin.buffer.read(), Counter[str]()
    until = time.monotonic() + float(seconds)
    await asyncio.gather(*(client(int(port), request, until, manner, seen) for _ in range(int(clients))))
    print(json.dumps(seen))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
