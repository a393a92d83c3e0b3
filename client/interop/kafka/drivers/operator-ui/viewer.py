"""Opens kafka-viewer's page in Streamlit's test runner, loads the records, and prints what the page shows."""

from importlib.util import find_spec

from streamlit.testing.v1 import AppTest

# The page reads the option --config from this program's arguments.
page = AppTest.from_file(find_spec("kafka_viewer.ui").origin, default_timeout=120).run()
for label in "Generate Temporary Group ID", "Load Messages":
    for button in page.button:
        if button.label == label:
            button.click().run()
            break
for metric in page.metric:
    print(f"{metric.label}: {metric.value}")
for element in *page.subheader, *page.code:
    print(element.value)
for problem in *page.error, *page.exception:
    raise SystemExit(problem.value)
