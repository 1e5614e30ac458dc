// A certified OpenID Connect provider (npm's oidc-provider) for tests: node server.mjs CONFIGURATION
//
// The configuration, JSON, says what the house's real provider is like: port, scopes that it lists, scopes that the
// client may ask for, claims of who signs in, and by which scope each is given. Whoever comes is signed in and consents.
import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { pathToFileURL } from "node:url";

const given = JSON.parse(process.argv[2]);
const { default: Provider } = await import(pathToFileURL(`${given.modules}/oidc-provider/lib/index.js`));

const provider = new Provider(given.issuer, {
  clients: [
    {
      client_id: given.client,
      client_secret: given.secret,
      redirect_uris: [given.back],
      scope: given.allowed,
      id_token_signed_response_alg: "ES256",
    },
  ],
  scopes: given.listed.split(" "),
  claims: given.claims,
  conformIdTokenClaims: false,
  jwks: { keys: given.keys },
  cookies: { keys: ["of a test"] },
  findAccount: (_, id) => ({ accountId: id, claims: () => ({ sub: id, ...given.person }) }),
  interactions: { url: (_, interaction) => `/interaction/${interaction.uid}` },
});

provider.use(async (context, next) => {
  if (!context.path.startsWith("/interaction/")) return next();
  const { prompt, params } = await provider.interactionDetails(context.req, context.res);
  let result = { login: { accountId: "u-1" } };
  if (prompt.name === "consent") {
    const grant = new provider.Grant({ accountId: "u-1", clientId: params.client_id });
    grant.addOIDCScope(params.scope);
    result = { consent: { grantId: await grant.save() } };
  }
  await provider.interactionFinished(context.req, context.res, result, { mergeWithLastSubmission: true });
  context.respond = false;
});

const pem = given.pem && readFileSync(given.pem);
const server = pem ? https.createServer({ key: pem, cert: pem }) : http.createServer();
server.on("request", provider.callback()).listen(given.port, given.host, () => console.log("ready"));
