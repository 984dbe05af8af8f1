// Takes and releases a lease through the types that are generated from the description.
import createClient from "openapi-fetch";
import type { paths } from "./description.js";

const [baseUrl, token] = process.argv.slice(2);
const client = createClient<paths>({ baseUrl, headers: { Authorization: `Bearer ${token}` } });

const { data, error } = await client.POST("/-/allocations", {
  body: { resources: { cpu: 1 }, constraints: { zone: "eu", generation: [3, 4] } },
});
if (data?.state !== "granted") throw new Error(JSON.stringify(error ?? data));
console.log(data.environment.RAFTALLOC_NODE_ID);
await client.DELETE("/-/allocations/{id}", { params: { path: { id: data.id } } });
