// Shared by .ci/monitoring and .ci/harness.
import { randomInt } from "node:crypto";
import { once } from "node:events";
import net from "node:net";

// Above the ports of the Rust tests, and below the ephemeral range, where any outgoing connection could take one.
const [FIRST, COUNT] = [32_400, 368];

export async function freePorts(count) {
  const [start, ports] = [randomInt(COUNT), []];
  for (let n = 0; n < COUNT; n++) {
    const port = FIRST + ((start + n) % COUNT);
    const server = net.createServer().listen(port, "127.0.0.1");
    try {
      await once(server, "listening");
    } catch (error) {
      if (error.code === "EADDRINUSE") continue;
      throw error;
    }
    await once(server.close(), "close");
    if (ports.push(port) === count) return ports;
  }
  throw new Error(`fewer than ${count} ports are free from ${FIRST} on`);
}
