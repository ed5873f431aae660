"""gRPC's C core puts its whole target into the :authority of a call, whatever that target is."""

import asyncio
import os
import urllib.parse

import grpc
import pytest
from etcd3aio import Etcd3Client

ENDPOINTS = os.environ["METASTORE_CLIENTS_ENDPOINTS"].split(",")
SOCKET = os.environ["METASTORE_CLIENTS_SOCKET"]
STATUS = "/etcdserverpb.Maintenance/Status"


def with_client(scenario):
    async def run():
        async with Etcd3Client(ENDPOINTS) as client:
            await scenario(client)

    asyncio.run(run())


def test_calls_go_round_all_three_members():
    async def scenario(client):
        members = set()
        for number in range(300):
            put = await client.kv.put("round", str(number))
            got = await client.kv.get("round")
            assert got.kvs[0].value == str(number).encode()
            members |= {put.header.member_id, got.header.member_id}
        assert len(members) == 3

    with_client(scenario)


def test_a_watch_sees_a_key_with_a_lease_come_and_go():
    async def scenario(client):
        lease = await client.lease.grant(60)
        put = await client.kv.put("leased", "v", lease=lease.ID)
        await client.lease.revoke(lease.ID)
        versions = []
        async for response in client.watch.watch("leased", start_revision=put.header.revision):
            versions += [event.kv.version for event in response.events]
            if len(versions) == 2:
                break
        assert versions == [1, 0]

    with_client(scenario)


@pytest.mark.parametrize("kind", ["socket", "encoded", "empty"])
def test_other_authorities(kind):
    target, authority = {
        "socket": (f"unix:{SOCKET}", None),
        "encoded": (ENDPOINTS[0], urllib.parse.quote(SOCKET, safe="")),
        "empty": (ENDPOINTS[0], ""),
    }[kind]
    options = [] if authority is None else [("grpc.default_authority", authority)]
    with grpc.insecure_channel(target, options) as channel:
        for _ in range(3):
            assert channel.unary_unary(STATUS)(b"", timeout=20)
