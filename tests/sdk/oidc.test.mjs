// A real OpenID provider signs tokens for people and for services, under two audiences, and rotates its key.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { generateKeyPairSync } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { createInterface } from "node:readline";
import test from "node:test";
import Provider from "oidc-provider";

const resource = (audience) => ({ audience, scope: "llm other", accessTokenFormat: "jwt" });

function provider(issuer, kid) {
  const key = generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" });
  return new Provider(issuer, {
    jwks: { keys: [{ ...key, kid }] },
    clients: [{ client_id: "job", client_secret: "s", grant_types: ["client_credentials"], redirect_uris: [], response_types: [] }],
    extraTokenClaims: (_, token) => (token.accountId ? { groups: ["staff", token.accountId] } : {}),
    features: {
      clientCredentials: { enabled: true },
      resourceIndicators: { defaultResource: () => "urn:quotum", getResourceServerInfo: () => resource("services") },
    },
  });
}

test("one issuer serves people and services", async (t) => {
  let current;
  const server = createServer((request, response) => current.callback()(request, response)).listen(0, "127.0.0.1");
  t.after(() => server.close().closeAllConnections());
  await once(server, "listening");
  const issuer = `http://127.0.0.1:${server.address().port}`;
  current = provider(issuer, "first");

  const folder = mkdtempSync(`${tmpdir()}/quotum-`);
  t.after(() => rmSync(folder, { recursive: true }));
  const write = (name, value) => (writeFileSync(`${folder}/${name}`, JSON.stringify(value)), `${folder}/${name}`);
  const callers = write("callers.yaml", {
    issuers: [
      { issuer, audiences: "people", claims: { team: "groups" }, teams: "staff", require: { groups: ["ann", "bob"] } },
      { issuer, audiences: "services", claims: { team: "client_id" }, require: { scope: "llm" } },
    ],
    callers: [{ each: ["team", "user"], limits: [{ unit: "requests", amount: 9, window: "60s" }] }],
  });
  const config = write("quotum.yaml", {
    proxy: { listen: "127.0.0.1:0", callers_file: callers },
    admin: { listen: "127.0.0.1:0" },
    deployments: [{ model: "m", upstream: issuer, unlimited: true }],
  });
  const pod = spawn(process.env.QUOTUM, ["serve", "--config", config], { stdio: ["ignore", "pipe", "inherit"] });
  t.after(() => pod.kill());
  const { proxy } = JSON.parse((await once(createInterface(pod.stdout), "line"))[0]);

  // Returns the team and the user that the proxy sees, or the status of its rejection.
  async function caller(token) {
    const response = await fetch(`http://${proxy}/v1/limits`, { headers: { authorization: `Bearer ${await token}` } });
    return response.ok ? (await response.json()).callers[0].value.join(" ") : response.status;
  }
  async function service(scope) {
    const body = new URLSearchParams({ grant_type: "client_credentials", scope });
    const response = await fetch(`${issuer}/token`, { method: "POST", body, headers: { authorization: `Basic ${btoa("job:s")}` } });
    return (await response.json()).access_token;
  }
  async function person(accountId) {
    const resourceServer = new current.ResourceServer("urn:quotum", resource("people"));
    return new current.AccessToken({ accountId, client: await current.Client.find("job"), resourceServer }).save();
  }

  const old = await person("bob");
  assert.equal(await caller(old), "staff bob");
  assert.equal(await caller(person("eve")), 403);
  assert.equal(await caller(service("other llm")), "job job");
  assert.equal(await caller(service("other")), 403);
  current = provider(issuer, "second");
  assert.equal(await caller(person("ann")), "staff ann");
  assert.equal(await caller(old), 401);
});
