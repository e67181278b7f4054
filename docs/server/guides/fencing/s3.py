"""Writes a JSON value to an S3-like store, unless a later holder of the lock has written it."""

import json

from botocore.exceptions import ClientError


class StaleToken(Exception):
    """A later holder of the lock has written."""


def write(s3, bucket: str, key: str, token: int, value) -> None:
    """The object contains the token, so that no other holder writes an object with the same ETag."""
    while True:
        try:
            seen = s3.get_object(Bucket=bucket, Key=key)
            highest, unchanged = json.load(seen["Body"])["token"], {"IfMatch": seen["ETag"]}
        except s3.exceptions.NoSuchKey:
            highest, unchanged = 0, {"IfNoneMatch": "*"}
        if token < highest:
            raise StaleToken(f"{key}: token {token}, highest is {highest}")
        try:
            fenced = json.dumps({"token": token, "value": value})
            s3.put_object(Bucket=bucket, Key=key, Body=fenced, **unchanged)
            return
        except ClientError as error:  # somebody else was faster: compare again
            if error.response["ResponseMetadata"]["HTTPStatusCode"] not in (404, 409, 412):
                raise
