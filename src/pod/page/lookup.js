// The lookup of one caller. Its address is the page's own with `#user=alice`, so it can be shared.

const UNKNOWN_CALLER = "No such caller has been seen. Check the name and its label.";

// Returns the text to look up in the page's address, or nothing if the address names a section.
function linkedCaller() {
  const text = location.hash.slice(1);
  if (!text || $(text)?.matches("section")) return null;
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

const hasLabel = (text) => /^[^\s=]+=/.test(text);

// Returns the queries of `/budgets` for a text such as `team=search model=gpt-4o`. A name without a label can be of any kind.
function lookupQueries(status, text) {
  if (!hasLabel(text)) {
    // LiteLLM's kind `end user` has the label `end_user`.
    const labels = status.caller_kinds.filter((kind) => !/ (x |and |\()/.test(kind)).map((kind) => kind.replaceAll(" ", "_"));
    return labels.map((each) => new URLSearchParams({ each, value: text }));
  }

  const pairs = text.split(/\s+(?=[^\s=]+=)/).map((pair) => pair.match(/^([^=]*)=(.*)$/s));
  return [new URLSearchParams(pairs.flatMap(([, label, value]) => [["each", label], ["value", value]]))];
}

const shellWord = (text) => (/^[\w@%+=:,./-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);

function resetAdvice(status, account, limit) {
  const target = selectorOf(account).map(shellWord).join(" ");
  // A Python pod may lack the binary.
  const command = `${status.pod ? "python -m " : ""}quotum budget ${target} --unit ${limit.unit} --window ${limit.window} --reset`;
  return line("small soft", "To clear the debt and the usage, run: ", element("code", {}, command));
}

function foundAccount(status, account) {
  const details = (limit) => [meter(account.name, limit, exactAmount), limit.debt > 0 && resetAdvice(status, account, limit)];
  return [element("h3", {}, account.name), element("div", {}, stateTag(accountState(account)), rejections(account)), account.limits.map(details)];
}

const knownCallers = (answers) => answers.flatMap((answer) => answer.callers ?? []).filter((account) => account.is_known !== false);

// `answers` has the result of `ask` for each query.
function found(status, text, answers) {
  if (!answers) return line("soft", "Loading …");
  const known = knownCallers(answers), advice = answers.find((answer) => answer.advice)?.advice;

  // A name without a label is expected to be missing from most kinds, and is rarely the start of a key's hash.
  const isNoHash = (answer) => answer.code === 400 && answer.path.includes("each=key&") && !answer.error.message.startsWith("Several");
  const isExpected = (answer) => !hasLabel(text) && (answer.code === 404 || isNoHash(answer));
  const errors = [...new Set(answers.filter((answer) => answer.error && !isExpected(answer)).map((answer) => answer.error.message))];
  return [
    known.map((account) => foundAccount(status, account)),
    errors.map((message) => line("", message)),
    !known.length && !errors.length && [line("", UNKNOWN_CALLER), advice && line("small soft", advice)],
    answers.length > 0 && ageLine(answers[0]),
  ];
}

function showLookup(status, { text, answers }) {
  update("found", text && found(status, text, answers));
}
