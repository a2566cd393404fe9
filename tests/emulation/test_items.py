"""The emulation passes DynamoDB's items to moto by a short cut. moto's refusals must still arrive."""

import pytest
from botocore.exceptions import ClientError


@pytest.mark.parametrize(
    ("name", "size", "more", "code"),
    [
        ("a", 410_000, {}, "ValidationException"),
        ("", 1, {}, "ValidationException"),
        ("a", 1, {"ConditionExpression": "attribute_exists(version)"}, "ConditionalCheckFailedException"),
    ],
)
def test_a_refused_item_is_not_written(aws, name, size, more, code):
    table, dynamodb = aws.default_settings()["RESTORES_TABLE"], aws.boto("dynamodb")
    with pytest.raises(ClientError, match=code):
        dynamodb.put_item(TableName=table, Item={"cluster": {"S": name}, "record": {"S": "x" * size}}, **more)
    assert dynamodb.scan(TableName=table)["Items"] == []
