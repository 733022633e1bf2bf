// Polls the metric samples that a node retains for the last hour.
import { get } from "./session.js";
import { useLoad } from "./store.js";

const REFRESH_MS = 5000;

export const useSamples = () => useLoad((signal) => get("v1/samples", signal), [], REFRESH_MS);

/** The value is null unless `remoteLeader`, the ID of the leader if that is another node, is set. */
export const useLeaderSamples = (remoteLeader) =>
  useLoad((signal) => remoteLeader ? get("v1/samples?leader=true", signal) : null, [remoteLeader], REFRESH_MS);
