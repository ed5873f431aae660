//! The Batch service.

use metastore_test_support::json_client::{bytes, key, start};
use serde_json::json;

#[tokio::test]
async fn a_batch_is_one_revision_with_a_result_for_each_key_or_has_no_effect() {
    let (_server, client) = start(&[]);
    client.ok("Put", key("7")).await;
    let mut puts: Vec<_> = (0..1000)
        .map(|it| json!({"key": bytes(&it.to_string()), "prev_kv": true}))
        .collect();
    puts[999]["lease"] = json!(1);
    for (puts, error) in [
        (&puts[..], "lease not found"),
        (&[key("a"), key("a")], "duplicate key"),
        (&[], "key is not provided"),
    ] {
        assert!(
            client
                .call("BatchPut", json!({"puts": puts}))
                .await
                .unwrap_err()
                .contains(error)
        );
    }
    client.ok("LeaseGrant", json!({"ID": 1, "TTL": 60})).await;
    let done = client.ok("BatchPut", json!({"puts": puts})).await;
    assert_eq!(done["header"]["revision"], "3");
    assert_eq!(
        (
            &done["results"][7]["prev_kv"]["mod_revision"],
            &done["results"][999]
        ),
        (&json!("2"), &key("999"))
    );

    let done = client
        .ok(
            "BatchDelete",
            json!({"keys": (["999", "none", "0"].map(bytes)), "prev_kv": true}),
        )
        .await;
    assert_eq!(done["header"]["revision"], "4");
    assert_eq!(
        [0, 1, 2].map(|it| done["results"][it]["deleted"] == true),
        [true, false, true]
    );
    assert_eq!(done["results"][0]["prev_kv"]["lease"], "1");
    let too_many = client
        .call("BatchDelete", json!({"keys": vec![bytes("1"); 70_000]}))
        .await;
    assert!(too_many.unwrap_err().contains("too many operations"));
}
