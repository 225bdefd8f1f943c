package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
)

type object = map[string]any

func main() {
	statement := object{
		"sql":  "INSERT INTO orders VALUES (?) RETURNING rowid",
		"args": []object{{"type": "text", "value": "tea"}},
	}
	body, _ := json.Marshal(object{"requests": []object{{"type": "execute", "stmt": statement}, {"type": "close"}}})
	response, err := http.Post(os.Getenv("LIBSQL_URL")+"/v3/pipeline", "application/json", bytes.NewReader(body))
	if err != nil {
		log.Fatal(err)
	}
	defer response.Body.Close()
	var answer struct {
		Results []struct {
			Error    *struct{ Message string }
			Response struct{ Result struct{ Rows [][]object } }
		}
	}
	if err := json.NewDecoder(response.Body).Decode(&answer); err != nil || response.StatusCode != 200 {
		log.Fatal("the request failed: ", response.Status)
	}
	if outcome := answer.Results[0]; outcome.Error != nil {
		log.Fatal(outcome.Error.Message)
	}
	fmt.Println(answer.Results[0].Response.Result.Rows[0][0]["value"])
}
