// Loads a state through a TLS proxy that offers HTTP/2, silences all open connections, and loads it again.
import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import http2 from 'node:http2';
import net from 'node:net';
import { connect } from '../../../examples/clients/lastgood.mjs';

const tls = { key: readFileSync('n1.key'), cert: readFileSync('n1.pem'), allowHTTP1: true };
const proxy = http2.createSecureServer(tls, (request, response) => response.end('{"gold": 17}')).listen(0, '127.0.0.1');
const socketPairs = [];
const relay = net.createServer((clientSocket) => {
  const proxySocket = net.connect(proxy.address().port, '127.0.0.1').on('error', () => {});
  clientSocket.on('error', () => {}).pipe(proxySocket).pipe(clientSocket);
  socketPairs.push([clientSocket, proxySocket]);
}).listen(0, '127.0.0.1');
await once(relay, 'listening');

const client = connect([`https://127.0.0.1:${relay.address().port}`]);
await client.get('room-1');
await new Promise((resolve) => setTimeout(resolve, 100)); // the connection returns to the pool
for (const [clientSocket, proxySocket] of socketPairs) {
  clientSocket.unpipe(proxySocket).resume();
  proxySocket.unpipe(clientSocket);
}
console.log(JSON.stringify(await client.get('room-1')));
process.exit(0);
