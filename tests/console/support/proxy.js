// An HTTP proxy between the browser and a node, which plays a faulty node and observes the streams.

import { once } from 'node:events';
import { createServer, request } from 'node:http';
import { Transform } from 'node:stream';
import { buffer } from 'node:stream/consumers';

/** `loadEvents` counts the streamed events of this type, which `cybermesh bench` sends. */
const LOAD_TYPE = 'Anomaly.Load.v1';
const servers = [];

/**
 * Starts a proxy for the node at `target`. A test may set four fields of the result:
 * `redirect(path)` returns the path to ask the node for; `rewrite(answer)` changes the `status`, `headers`, `body` or
 * `json` of an answer to `path`; `isDown` breaks every new connection; `isMuted` drops the data of all streams.
 * `breakStreams()` ends the open ones.
 */
export async function startProxy(target, extraHeaders = {}) {
  const proxy = {
    redirect: (path) => path,
    rewrite() {},
    isDown: false,
    isMuted: false,
    requests: [],
    streams: new Set(),
    loadEvents: 0,
    breakStreams: () => proxy.streams.forEach((stream) => stream.destroy()),
  };

  function relayStream(path, from, to) {
    const stream = { path, destroy: () => to.destroy() };
    proxy.streams.add(stream);
    to.on('close', () => proxy.streams.delete(stream));
    let rest = '';
    from.on('data', (chunk) => {
      const lines = (rest + chunk).split('\n');
      rest = lines.pop();
      proxy.loadEvents += lines.filter((line) => line.includes(LOAD_TYPE)).length;
    });
    to.writeHead(from.statusCode, from.headers).flushHeaders();
    const mute = new Transform({
      transform: (chunk, _, done) => done(null, proxy.isMuted ? undefined : chunk),
    });
    from.pipe(mute).pipe(to);
  }

  async function relayAnswer(path, from, to) {
    const {
      'content-length': _length,
      'transfer-encoding': _encoding,
      etag: _tag,
      ...headers
    } = from.headers;
    const answer = { path, status: from.statusCode, headers, body: await buffer(from) };
    if (headers['content-type']?.includes('json')) answer.json = JSON.parse(answer.body);
    await proxy.rewrite(answer);
    // A cached answer would hide the next change from the page.
    to.writeHead(answer.status, { ...answer.headers, 'cache-control': 'no-store' });
    to.end(answer.json === undefined ? answer.body : JSON.stringify(answer.json));
  }

  const server = createServer((incoming, to) => {
    if (proxy.isDown) return to.destroy();
    proxy.requests.push({ method: incoming.method, path: incoming.url, headers: incoming.headers });
    const headers = { ...incoming.headers, ...extraHeaders };
    const outgoing = request(
      target + proxy.redirect(incoming.url),
      { method: incoming.method, headers },
      (from) => {
        from.on('error', () => to.destroy());
        if (from.headers['content-type']?.startsWith('text/event-stream'))
          relayStream(incoming.url, from, to);
        else relayAnswer(incoming.url, from, to).catch(() => to.destroy());
      },
    );
    outgoing.on('error', () => to.destroy());
    to.on('close', () => to.writableFinished || outgoing.destroy());
    incoming.pipe(outgoing);
  });
  servers.push(server);
  await once(server.listen(0, '127.0.0.1'), 'listening');
  proxy.origin = `http://127.0.0.1:${server.address().port}`;
  return proxy;
}

export function closeProxies() {
  for (const server of servers.splice(0)) server.close().closeAllConnections();
}
