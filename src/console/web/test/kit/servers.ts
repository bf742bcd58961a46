// Other servers on loopback: a foreign site, and a reverse proxy.
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer, type IncomingMessage, type Server } from "node:http";
import { createServer as createTlsServer, request } from "node:https";
import type { AddressInfo, Socket } from "node:net";
import { pipeline } from "node:stream";
import { connect } from "node:tls";
import type { Cluster } from "./cluster";

export interface Served {
  origin: string;
  close: () => void;
}

async function serve(server: Server, scheme = "http"): Promise<Served> {
  const sockets = new Set<Socket>();
  server.on("connection", (socket) => sockets.add(socket));
  await once(server.listen(0, "127.0.0.1"), "listening");
  const close = (): void => {
    server.close();
    for (const socket of sockets) socket.destroy();
  };
  return { origin: `${scheme}://127.0.0.1:${(server.address() as AddressInfo).port}`, close };
}

export const foreignSite = (): Promise<Served> =>
  serve(createServer((_, response) => response.setHeader("Content-Type", "text/html").end("<body>")));

/** Where the browser's connection is cut: "before" the member has the request, or "after" it has answered. */
export type Cut = (path: string) => "before" | "after" | null;

/** Stands before the first member with root's certificate, and adds no header. */
export async function reverseProxy(cluster: Cluster, cut: Cut = () => null): Promise<Served> {
  const [ca, cert, key] = ["ca.crt", "root.crt", "root.key"].map((name) => readFileSync(cluster.file(name)));
  const member = { host: "127.0.0.1", port: Number(new URL(cluster.urls[0] ?? "").port), ca, cert, key };
  const server = createTlsServer({ cert, key }, (from, to) => {
    const { url: path = "", method, headers } = from;
    const where = cut(path);
    if (where === "before") return void to.destroy();
    const forwarded = request({ ...member, path, method, headers }, (reply) => {
      if (where === "after") return void reply.resume().on("end", () => to.destroy());
      reply.pipe(to.writeHead(reply.statusCode ?? 502, reply.headers));
    });
    from.pipe(forwarded.on("error", () => to.destroy()));
  });
  server.on("upgrade", ({ url, headers }: IncomingMessage, browser: Socket) => {
    const upstream = connect(member);
    const lines = Object.entries(headers).map(([name, value]) => `${name}: ${value}\r\n`);
    upstream.write(`GET ${url} HTTP/1.1\r\n${lines.join("")}\r\n`);
    pipeline(browser, upstream, browser, () => upstream.destroy());
  });
  return serve(server, "https");
}
