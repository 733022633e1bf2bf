// Receives the node's server-sent events over one connection per tab, and passes them on to subscribers.
import { parseJson, RETRY_MS, sendWithRetries, session, sleep } from "./session.js";

const SILENCE_TIMEOUT_MS = 40_000;  // the node sends a heartbeat every 15 s
const HIDDEN_TIMEOUT_MS = 20_000;

const subscribers = new Set();

/** Calls `onEvent` with each event, or with null if some may have been missed. Returns a function that unsubscribes. */
export function subscribe(onEvent) {
  subscribers.add(onEvent);
  return () => subscribers.delete(onEvent);
}

const publish = (event) => [...subscribers].forEach((onEvent) => onEvent(event));

/** Runs forever. A hidden tab closes its stream, because browsers open only six connections to a host. */
export async function receiveEvents() {
  let lastEventId = null;
  for (;;) {
    if (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
    if (session.value.state === "open") {
      const controller = new AbortController();
      let hiddenTimer = 0;
      const restartHiddenTimer = () => {
        clearTimeout(hiddenTimer);
        if (document.hidden) hiddenTimer = setTimeout(() => controller.abort(), HIDDEN_TIMEOUT_MS);
      };
      document.addEventListener("visibilitychange", restartHiddenTimer, { signal: controller.signal });
      // The browser may keep this page in its cache after the user has left it.
      addEventListener("pagehide", () => controller.abort(), { signal: controller.signal });
      try {
        const headers = { Accept: "text/event-stream", ...(lastEventId && { "Last-Event-ID": lastEventId }) };
        const body = await sendWithRetries("GET", "v1/events", { headers, signal: controller.signal }, (response) => response.body);
        session.set({ live: true });
        if (!lastEventId) publish(null);
        for await (const { id, event } of parseEvents(body, controller)) {
          lastEventId = id ?? lastEventId;
          publish(event);
        }
      } catch (problem) {
        if (problem.code === "gone") lastEventId = null;  // the node no longer retains the missed events
      }
      clearTimeout(hiddenTimer);
      controller.abort();
      session.set({ live: false });
    }
    await sleep(RETRY_MS);
  }
}

async function* parseEvents(body, controller) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let incompleteMessage = "";
  for (;;) {
    const silenceTimer = setTimeout(() => controller.abort(), SILENCE_TIMEOUT_MS);
    const { done, value } = await reader.read();
    clearTimeout(silenceTimer);
    if (done) return;
    const messages = (incompleteMessage + value).split("\n\n");
    incompleteMessage = messages.pop();
    for (const message of messages) {
      const lines = message.split("\n");
      const field = (name) => lines.find((line) => line.startsWith(`${name}: `))?.slice(name.length + 2);
      const data = field("data");
      if (data) yield { id: field("id"), event: parseJson(data) };
    }
  }
}
