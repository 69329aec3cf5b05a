// Adds Portkey's config header to every request, as an ingress in front of it would.
import { subscribe } from "node:diagnostics_channel";

subscribe("http.server.request.start", ({ request }) => {
  request.rawHeaders.push("x-portkey-config", process.env.CONFIG);
});
