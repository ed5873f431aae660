"""The life of one cluster: each test goes on where the one before it ended."""

import time

import pytest
import requests
from node import TIMES
from processes import LOGS, until
from store import encoded

LEADER = encoded("/service/test/leader")


def test_bootstrap(members, nodes):
    leader, replica = nodes
    with pytest.raises(requests.HTTPError, match="user name is empty"):
        members[0].call("kv/range", key=LEADER)
    wait_until_it_leads(leader, members)
    leader.sql("create table notes (id serial, note text)")
    write("bootstrap", leader, replica)


def test_switchover(members, nodes):
    old, new = nodes

    def states():
        return {it["name"]: it["state"] for it in old.ask("cluster").json()["members"]}

    until("the replica is known", lambda: states().get(new.name) == "streaming")
    answer = old.ask("switchover", "POST", leader=old.name, candidate=new.name)
    assert answer.ok, answer.text
    wait_until_it_leads(new, members)
    write("switchover", new, old)


def test_watches_last(nodes):
    """Patroni hides a broken watch by reading everything again. It ends a few itself."""
    for node in nodes:
        log = (LOGS / f"{node.name}.log").read_text()
        assert log.count("watchprefix failed") + log.count("Watch request canceled") < 10


def test_restarted_members_cause_no_failover(members, nodes):
    """Each in turn, so the store's leader is among them, and those the nodes talk to."""
    replica, leader = nodes
    key, started = leader_key(members), leader.sql("select pg_postmaster_start_time()")
    for member in members:
        member.kill()
        member.start(members)
        for each in members:
            each.wait_until_healthy()
        # The replica learns of this through its watch.
        until("a setting is stored", lambda: leader.ask("config", "PATCH", note=member.name).ok)
        until("it is seen", lambda: replica.ask("config").json().get("note") == member.name)
    wait_until_renewed(key["lease"], members)
    assert leader_key(members) == key
    assert leader.sql("select pg_postmaster_start_time()") == started
    write("restart", leader, replica)


def test_failover_keeps_the_data(members, nodes):
    replica, leader = nodes
    killed = time.monotonic()
    leader.kill()
    wait_until_it_leads(replica, members)
    assert time.monotonic() - killed > TIMES["ttl"] / 2, "the lease ended early"
    replica.sql("insert into notes (note) values ('failover')")
    assert notes(replica) == ["bootstrap", "switchover", "restart", "failover"]


def leader_key(members):
    return members[0].read("kv/range", key=LEADER)["kvs"][0]


def wait_until_it_leads(node, members):
    until(f"{node.name} leads", lambda: node.ask("primary").ok)
    until(f"{node.name} takes writes", lambda: node.sql("select pg_is_in_recovery()") == [False])
    assert leader_key(members)["value"] == encoded(node.name)


def wait_until_renewed(lease, members):
    """Without renewals the time at which a lease ends would stay, to within a second."""

    def left():
        return int(members[0].read("lease/timetolive", ID=lease)["TTL"])

    end = left() + time.monotonic()
    until("the lease is renewed", lambda: time.monotonic() + left() > end + 1.5)


def notes(node):
    return node.sql("select note from notes order by id")


def write(note, leader, replica):
    leader.sql(f"insert into notes (note) values ('{note}')")
    until(f"{replica.name} has the row", lambda: note in notes(replica))
    until(f"{replica.name} is a replica", lambda: replica.ask("replica").ok)
