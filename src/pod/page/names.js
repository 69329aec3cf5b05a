// The names of limits and pods. As in `quotum status`, an id is shown only where a name would be ambiguous.

// The id that a deployment gets if it has none, unless it is in the brackets after a name.
const GENERATED_ID = /(?<!\S)[^\s(]+-[0-9a-f]{16}\b/g;

// The first few names of a list that can be long.
const someOf = (names) => names.slice(0, 3).join(", ") + (names.length > 3 ? ` and ${grouped(names.length - 3)} more` : "");

const limitTitle = (limit) => (limit.models ? someOf(limit.models) : limit.limit_id);

// Returns whether a limit's title needs its id, because another limit has one of its models too.
const needsId = (status, limit) => limitTitle(limit) !== limit.limit_id
  && status.limits.some((other) => other !== limit && other.models?.some((model) => limit.models.includes(model)));

// Returns the name on the card of the limit or deployment with this id. One of several deployments of a limit keeps its id.
function limitName(status, id) {
  const limit = status.limits.find((one) => one.limit_id === id || (one.deployments?.length === 1 && one.deployments[0] === id));
  if (!limit) return id;
  return needsId(status, limit) ? `${limitTitle(limit)} (${id})` : limitTitle(limit);
}

const limitNames = (status, ids) => someOf(ids.map((id, index) => (index < 3 ? limitName(status, id) : id)));

// A budget has no name of its own if its id is that of a deployment, or was generated for one.
const isUnnamed = (budget) => budget.deployments?.includes(budget.name) || budget.name.match(GENERATED_ID);
const budgetName = (status, budget) => (budget.deployments && isUnnamed(budget) ? limitNames(status, budget.deployments) : budget.name);

const podName = (status, replica) => status.peers.find((peer) => peer.replica === replica)?.node ?? (replica === status.replica ? status.node : replica);

// Returns a replica's pod name if that identifies it and can be pasted into a shell, or else its id.
function forgetTarget(status, replica) {
  const name = podName(status, replica);
  const isUnique = name !== status.node && status.peers.filter((peer) => peer.node === name).length === 1;
  return isUnique && /^[a-z0-9][\w.-]*$/i.test(name) ? name : replica;
}

// Replaces the generated ids of limits, and the replica ids in commands, in a text from the pod.
const withNames = (status, text) => text
  .replace(GENERATED_ID, (id) => limitName(status, id))
  .replace(/(?<=quotum forget )[0-9a-f]{32}\b/g, (replica) => forgetTarget(status, replica));
