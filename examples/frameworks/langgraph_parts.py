"""Parts of a LangGraph agent: a tool, a limited model with a fallback, and nodes that interrupt.

Run the graph inside `async with manager:`, with a checkpointer and the configuration
`{"configurable": {"customer": "acme", "thread_id": "ticket-1"}}`.

BACKUP_URL is the base URL of the second model, which needs its own limit and prices:

    raftalloc limit set backup requests=600/min
    raftalloc price set backup:input_tokens=0.2 backup:output_tokens=0.6 --model llama
"""

import os

import openai
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.config import get_config
from langgraph.types import interrupt

from raftalloc import ResourceManager, ResourceRequest
from raftalloc.integrations.llm import rate_limited

BACKUP_URL = os.environ["BACKUP_URL"]

manager = ResourceManager()


def who():
    run = get_config()["configurable"]
    customer = run["customer"]
    return {"agent_type": customer, "agent_id": customer, "workflow_id": run["thread_id"]}


@tool
async def embed(document: str) -> str:
    """Embed a document and store it."""
    async with manager.acquire(gpu=1, db_connections=1, wait="2m", **who()) as held:
        return f"embedded {document} on card {held.devices[0]}"


def chat_model(limit, **options):
    http = rate_limited(
        openai.DefaultAsyncHttpxClient(), lambda _model: manager.rate_limiter(limit, **who())
    )
    chat = ChatOpenAI(http_async_client=http, max_tokens=1000, stream_usage=True, **options)
    return chat.bind_tools([embed])


# A call that gets no permit within the pool timeout raises RateLimitError.
primary = chat_model("openai", model="gpt-4o", timeout=openai.Timeout(120, pool=1), max_retries=0)
backup = chat_model("backup", model="llama", timeout=120, base_url=BACKUP_URL)
model = primary.with_fallbacks(
    [backup], exceptions_to_handle=(openai.RateLimitError, openai.InternalServerError)
)


async def think(state):
    """Call the model, and interrupt the run for as long as the budget is spent."""
    while True:
        try:
            return {"messages": [await model.ainvoke(state["messages"])]}
        except openai.BadRequestError as error:
            if error.code != "BUDGET_EXCEEDED":
                raise
            interrupt("the budget is spent")


async def load(_state):
    """Allocate a GPU for an hour, and store its ID, which any worker can look up."""
    request = ResourceRequest(resources={"gpu": 1}, duration="1h", wait="2m", **who())
    held = await manager.allocate_resources(request)
    if not held.success:
        raise RuntimeError(held.refusal.message)
    return {"allocation_id": held.id}


async def publish(state):
    """Wait for approval, and then use the GPU and release it."""
    interrupt("Publish the result?")
    for held in await manager.allocations_of(who()["agent_id"], keep_alive=False):
        if held.id == state["allocation_id"]:
            async with held:
                return {"card": held.devices[0]}
    raise RuntimeError("the GPU is no longer held")
