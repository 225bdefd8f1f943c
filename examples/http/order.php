<?php
$statement = [
    "sql" => "INSERT INTO orders VALUES (?) RETURNING rowid",
    "args" => [["type" => "text", "value" => "tea"]],
];
$context = stream_context_create(["http" => [
    "method" => "POST",
    "header" => "Content-Type: application/json",
    "content" => json_encode(["requests" => [["type" => "execute", "stmt" => $statement], ["type" => "close"]]]),
]]);
$body = file_get_contents(getenv("LIBSQL_URL") . "/v3/pipeline", context: $context);
$outcome = json_decode($body, true, flags: JSON_THROW_ON_ERROR)["results"][0];
if ($outcome["type"] === "error") {
    throw new RuntimeException($outcome["error"]["message"]);
}
echo $outcome["response"]["result"]["rows"][0][0]["value"], "\n";
