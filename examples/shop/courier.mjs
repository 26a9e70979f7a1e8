// The courier: a Node.js service that takes part in the shop's durable saga, without an SDK or any other package.
import { createServer } from "node:http";
import { DatabaseSync } from "node:sqlite";
import { json } from "node:stream/consumers";

const PIECES_MAX = 4;

const database = new DatabaseSync(process.env.DATABASE ?? "courier.db");
database.exec("CREATE TABLE IF NOT EXISTS parcels (gid TEXT, branch TEXT, pieces INTEGER, is_cancelled INTEGER, PRIMARY KEY (gid, branch))");
const sql = database.createTagStore();

// A call can be repeated, and can even arrive after its cancellation. The row of the step is the barrier against both.
function book(gid, branch, pieces) {
  if (pieces > PIECES_MAX) return [409, `a parcel holds at most ${PIECES_MAX} pieces`];
  sql.run`INSERT INTO parcels VALUES (${gid}, ${branch}, ${pieces}, FALSE) ON CONFLICT DO NOTHING`;
  return [200, `parcel ${gid}`];
}

function cancel(gid, branch, pieces) {
  sql.run`INSERT INTO parcels VALUES (${gid}, ${branch}, ${pieces}, TRUE) ON CONFLICT DO UPDATE SET is_cancelled = TRUE`;
  return [200, "cancelled"];
}

async function handle(request) {
  const { pathname, searchParams } = new URL(request.url, "http://courier");
  if (pathname === "/taken") return [200, sql.get`SELECT coalesce(sum(pieces), 0) AS pieces FROM parcels WHERE NOT is_cancelled`.pieces];
  const operation = { "/book": book, "/cancel": cancel }[pathname];
  if (!operation) return [404, "use /book, /cancel or /taken"];
  return operation(searchParams.get("gid"), searchParams.get("branch_id"), (await json(request)).pieces);
}

createServer(async (request, response) => {
  const [status, body] = await handle(request).catch((error) => [500, error.message]);
  response.writeHead(status, { "Content-Type": "application/json" }).end(JSON.stringify(body));
}).listen(process.env.PORT ?? 8000, process.env.HOST ?? "127.0.0.1");
process.on("SIGTERM", () => process.exit());
