//! DynamoDB: tables whose items have only texts, beside a time to live.

use std::collections::{BTreeMap, HashMap};

use aws_sdk_dynamodb::operation::put_item::PutItemError;
use aws_sdk_dynamodb::types::{AttributeValue, ReturnValuesOnConditionCheckFailure};
use etcd_backup_core::error::AwsError;
use jiff::Timestamp;

use crate::Aws;
use crate::error::aws_error;

/// The name of the partition key.
pub const KEY: &str = "cluster";
/// The attribute that [`put_if`] compares.
pub const VERSION: &str = "version";
/// The attribute with the time after which DynamoDB deletes an item of the journal.
const EXPIRES_AT: &str = "expires_at";
/// An update can only have 4 KB of text.
const REMOVED_MAX: usize = 100;

/// The attributes of an item, by name.
pub type Item = BTreeMap<String, String>;

/// Reads the latest state of an item. `None` if it doesn't exist.
pub async fn get(aws: &Aws, table: &str, key: &str) -> Result<Option<Item>, AwsError> {
    let answer = aws.dynamodb().get_item().table_name(table).consistent_read(true).key(KEY, text(key)).send().await;
    Ok(answer.map_err(aws_error("dynamodb:GetItem"))?.item.map(texts))
}

/// What a scan reads.
#[derive(Clone, Copy)]
pub enum Scan {
    /// The latest state of all attributes.
    Latest,
    /// Only these attributes, and without waiting for the latest writes.
    Quick(&'static [&'static str]),
}

/// Passes each item to `visit`. Only one page is in memory at a time.
pub async fn scan(aws: &Aws, table: &str, scan: Scan, mut visit: impl FnMut(Item)) -> Result<(), AwsError> {
    let request = aws.dynamodb().scan().table_name(table);
    let request = match scan {
        Scan::Latest => request.consistent_read(true),
        Scan::Quick(names) => {
            let aliases = Vec::from_iter(names.iter().map(|name| format!("#{name}")));
            let by_alias = aliases.iter().cloned().zip(names.iter().map(ToString::to_string));
            request.projection_expression(aliases.join(",")).set_expression_attribute_names(Some(by_alias.collect()))
        }
    };
    let mut items = request.into_paginator().items().send();
    while let Some(item) = items.try_next().await.map_err(aws_error("dynamodb:Scan"))? {
        visit(texts(item));
    }
    Ok(())
}

/// The latest state of the items whose partition key `name` has this value.
pub async fn query(aws: &Aws, table: &str, name: &str, value: &str) -> Result<Vec<Item>, AwsError> {
    let query = aws.dynamodb().query().table_name(table).consistent_read(true).key_condition_expression("#key = :key");
    let query = query.expression_attribute_names("#key", name).expression_attribute_values(":key", text(value));
    let items = query.into_paginator().items().send().try_collect().await.map_err(aws_error("dynamodb:Query"))?;
    Ok(items.into_iter().map(texts).collect())
}

/// Writes an item that DynamoDB deletes after a time.
pub async fn put_until(aws: &Aws, table: &str, item: Item, expires_at: Timestamp) -> Result<(), AwsError> {
    let attributes = item.into_iter().map(|(name, value)| (name, AttributeValue::S(value)));
    let put = aws.dynamodb().put_item().table_name(table).set_item(Some(attributes.collect()));
    let answer = put.item(EXPIRES_AT, AttributeValue::N(expires_at.as_second().to_string())).send().await;
    answer.map(drop).map_err(aws_error("dynamodb:PutItem"))
}

/// Writes an item, which must have a new [`VERSION`].
///
/// Returns `false` if it exists with another version than `expected`.
pub async fn put_if(aws: &Aws, table: &str, item: &Item, expected: &str) -> Result<bool, AwsError> {
    let attributes = item.iter().map(|(name, value)| (name.clone(), text(value)));
    let answer = aws
        .dynamodb()
        .put_item()
        .table_name(table)
        .set_item(Some(attributes.collect()))
        .condition_expression("attribute_not_exists(#version) OR #version = :expected")
        .expression_attribute_names("#version", VERSION)
        .expression_attribute_values(":expected", text(expected))
        .return_values_on_condition_check_failure(ReturnValuesOnConditionCheckFailure::AllOld)
        .send()
        .await;
    let Err(error) = answer else {
        return Ok(true);
    };
    match error.as_service_error() {
        // If an answer is lost, the SDK repeats the call, and the condition fails because of the first write.
        Some(PutItemError::ConditionalCheckFailedException(failed)) => {
            let found = texts(failed.item.clone().unwrap_or_default());
            Ok(found.get(VERSION) == item.get(VERSION))
        }
        _ => Err(aws_error("dynamodb:PutItem")(error)),
    }
}

/// Sets at most one attribute of an item, and removes up to 100 others. Others can update the item at the same time.
pub async fn update(
    aws: &Aws,
    table: &str,
    key: &str,
    set: Option<(String, String)>,
    removed: &[String],
) -> Result<(), AwsError> {
    let mut update = aws.dynamodb().update_item().table_name(table).key(KEY, text(key));
    let mut expression = String::new();
    if let Some((name, value)) = set {
        expression += "SET #name = :value ";
        update = update.expression_attribute_names("#name", name).expression_attribute_values(":value", text(&value));
    }
    for (number, name) in removed.iter().take(REMOVED_MAX).enumerate() {
        expression += if number == 0 { "REMOVE " } else { ", " };
        expression += &format!("#gone{number}");
        update = update.expression_attribute_names(format!("#gone{number}"), name);
    }
    if !expression.is_empty() {
        update.update_expression(expression).send().await.map_err(aws_error("dynamodb:UpdateItem"))?;
    }
    Ok(())
}

/// Deletes an item. It is no error if it doesn't exist.
pub async fn delete(aws: &Aws, table: &str, key: &str) -> Result<(), AwsError> {
    let answer = aws.dynamodb().delete_item().table_name(table).key(KEY, text(key)).send().await;
    answer.map(drop).map_err(aws_error("dynamodb:DeleteItem"))
}

fn text(text: &str) -> AttributeValue {
    AttributeValue::S(text.to_owned())
}

fn texts(item: HashMap<String, AttributeValue>) -> Item {
    item.into_iter().filter_map(|(name, value)| Some((name, value.as_s().ok()?.clone()))).collect()
}
