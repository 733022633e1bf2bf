// Polls the metric samples that this node retains for the last hour.
import { get } from "./session.js";
import { useLoad } from "./store.js";

export const useSamples = () => useLoad((signal) => get("v1/samples", signal), [], 5000);
